#!/usr/bin/env bash
# Makes fsdp_run.tar.xz, an unfinished run, with the `teson` and `python` of a build of 8afae632 on PATH.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
mkdir /tmp/teson-release
cd /tmp/teson-release
cp "$here"/jobs/fsdp_bf16.py .
teson launch --set=cluster.heartbeat_ms=1000 --set=train.device=cpu --set=train.threads=1 --replicas=1 --lanes=2 --steps=2 fsdp_bf16.py
tar -cJf "$here/fsdp_run.tar.xz" --numeric-owner --sort=name --exclude={secret,lock,.lock,logs,report.html,'events.out.*'} runs
