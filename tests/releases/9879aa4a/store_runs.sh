#!/usr/bin/env bash
# Makes runs.tar.xz, with the `teson` and `python` of a build of 9879aa4a on PATH and its package on PYTHONPATH.
# The archive holds three unfinished runs, and in expected/ what two of their jobs give without an interruption.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
export OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=lo PYTHONDONTWRITEBYTECODE=1
test_device=$(dirname "$(command -v teson)")/libteson_test_device.so
# Runs record absolute paths, which the tests replace.
mkdir /tmp/teson-release
cd /tmp/teson-release
cp "$here"/jobs/* "$here"/../861df3c6/jobs/exact.py "$here"/../8afae632/jobs/{fsdp_bf16.py,job.json} .
mkdir -p expected/version4

TESON_DEVICE_PLUGIN=$test_device teson train version4.toml --run-dir=whole
cp whole/{ledger.jsonl,metrics.jsonl,summary.json} expected/version4
TESON_DEVICE_PLUGIN=$test_device teson train version4.toml --steps=3

patient=--set=cluster.heartbeat_ms=1000
teson launch $patient --set=train.device=cpu --set=train.threads=1 --replicas=1 --lanes=2 --steps=2 fsdp_bf16.py

python -m torch.distributed.run --standalone --local-addr=127.0.0.1 --nproc-per-node=2 on_request.py job.json
mv result.json expected/on_request.json
AWAITS_STOP=1 teson torchrun $patient --nproc-per-node=2 --max-restarts=0 --snapshots=off on_request.py job.json &
until [[ -e stop-now ]]; do sleep 0.1; done
kill $!
wait $! && exit 1
tar -cJf "$here/runs.tar.xz" --numeric-owner --sort=name --exclude={secret,lock,.lock,logs,report.html,'events.out.*'} runs teson-runs ./*-out expected
