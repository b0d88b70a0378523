#!/usr/bin/env bash
# Makes runs.tar.xz, with the `teson` and `python` of a build of 8afae632 on PATH and its package on PYTHONPATH.
# The archive holds three unfinished runs, and in expected/ what their scripts give under plain Python or torchrun.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
export OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=lo
# Runs record absolute paths, which the tests replace.
mkdir /tmp/teson-release
cd /tmp/teson-release
cp "$here"/jobs/*.{py,json} "$here"/../861df3c6/jobs/exact.py .
mkdir expected

python census.py job.json
mv result.json expected/census.json
for script in in_place snapshot; do
  python -m torch.distributed.run --standalone --local-addr=127.0.0.1 --nproc-per-node=2 $script.py
  mv result.json expected/$script.json
  rm -r $script-out
done

patient=--set=cluster.heartbeat_ms=1000
teson launch $patient --set=train.device=cpu --set=train.threads=1 --replicas=1 --steps=6 census.py job.json
DIES_IN_SAVE=8 teson torchrun $patient --nproc-per-node=2 --max-restarts=0 in_place.py && exit 1
DIES_IN_STEP=14 teson torchrun $patient --nproc-per-node=2 --max-restarts=0 --snapshots=0 snapshot.py && exit 1
tar -cJf "$here/runs.tar.xz" --numeric-owner --sort=name --exclude={secret,lock,.lock,logs,report.html,'events.out.*'} runs ./*-out expected
