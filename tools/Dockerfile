# The image of a run's pods (docs/guides/kubernetes.md). It is made from the folder that `make package` leaves beside the archive:
#
#   docker build --file tools/Dockerfile --tag REGISTRY/teson:VERSION build/teson-VERSION-linux-x86_64
#
# Another base must be Debian or Ubuntu, such as one with a cloud's network plugin: --build-arg BASE=IMAGE
ARG BASE=python:3.15-slim-trixie
FROM $BASE
USER root
# Without the verbs libraries NCCL falls back to TCP. With kubectl, which Ubuntu lacks, a run has pods replaced whose machines do not answer.
# Triton, which TRL and torch.compile use on GPUs, needs a C compiler, Python's headers and a home that any user can write to.
# On CPUs, torch.compile needs g++.
RUN apt-get update && \
    apt-get install -y --no-install-recommends ca-certificates g++ ibverbs-providers libibverbs1 librdmacm1 python3-dev python3-venv && \
    { apt-get install -y --no-install-recommends kubernetes-client || echo "this image has no kubectl"; } && \
    rm -rf /var/lib/apt/lists/*

# The libraries come before the wheel, so that their layer outlasts a change to Tesón.
COPY get-torch torch_wheel.py /opt/teson/
COPY python/teson/training/prepare/requirements.txt /opt/teson/python/teson/training/prepare/
COPY python/teson/training/hf/requirements.txt /opt/teson/python/teson/training/hf/
# For torch's CPU or ROCm build, or another CUDA version: --build-arg TESON_TORCH_INDEX=URL
ARG TESON_TORCH_INDEX
# To keep the base's Python, its libraries and its torch, which must be the archive's release: --build-arg PYTHON=python3
ARG PYTHON
# Our own environment gets the releases that tools/setup installs for the tests.
RUN cd /opt/teson && export PIP_NO_CACHE_DIR=1 && ./get-torch $PYTHON && \
    if [ -n "$PYTHON" ]; then libraries=trl; else libraries="transformers==5.27.1 peft==0.22.0 trl==1.21.1"; fi && \
    ${PYTHON:-venv/bin/python} -m pip install -r python/teson/training/prepare/requirements.txt -r python/teson/training/hf/requirements.txt $libraries && \
    rm -r get-torch torch_wheel.py python torch

COPY configs /opt/teson/configs
COPY docs /opt/teson/docs
COPY examples /opt/teson/examples
COPY README.md LICENSE THIRD_PARTY.md teson-*.whl /opt/teson/
RUN cd /opt/teson && python=${PYTHON:-venv/bin/python} && $python -m pip install --no-cache-dir teson-*.whl && \
    ln -sfn "$($python -c 'import teson; print(teson.PROGRAM.parent)')" bin && bin/teson --version
ENV TESON_PYTHON=$PYTHON
# GKE mounts the NVIDIA driver under /usr/local/nvidia.
ENV PATH=/opt/teson/bin:/opt/teson/venv/bin:/usr/local/nvidia/bin:$PATH LD_LIBRARY_PATH=/usr/local/nvidia/lib64${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}
ENV HOME=/tmp USER=teson
USER 1000
