# The image of a run's pods (docs/kubernetes.md). It is made from the folder into which `make package` unpacks the wheel:
#
#   docker build --file tools/Dockerfile --tag REGISTRY/teson:VERSION build/teson-VERSION-linux-x86_64
FROM debian:13-slim
# With kubectl a run has pods replaced whose machines do not answer.
RUN apt-get update && \
    apt-get install -y --no-install-recommends ca-certificates kubernetes-client python3-venv && \
    rm -rf /var/lib/apt/lists/*
COPY . /opt/teson
# For torch's CPU or ROCm build, or another CUDA version: --build-arg TESON_TORCH_INDEX=URL
ARG TESON_TORCH_INDEX
RUN PIP_NO_CACHE_DIR=1 /opt/teson/get-torch
# GKE mounts the NVIDIA driver under /usr/local/nvidia.
ENV PATH=/opt/teson/bin:/usr/local/nvidia/bin:$PATH LD_LIBRARY_PATH=/usr/local/nvidia/lib64
USER 1000
