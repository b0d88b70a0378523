#!/usr/bin/env bash
# Makes runs.tar.xz, with the `teson` and `python` of a build of 0267a267 on PATH and its package on PYTHONPATH.
# The archive holds unfinished runs of each command, two saved jobs, and in expected/ what the runs give without an interruption.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
export OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=lo PYTHONDONTWRITEBYTECODE=1
# Runs record absolute paths, which the tests replace.
mkdir /tmp/teson-release
cd /tmp/teson-release
cp "$here"/jobs/* "$here"/../861df3c6/jobs/{exact,ddp}.py "$here"/../8afae632/jobs/{census.py,job.json} "$here"/../d91eebb/jobs/modules.py .

for name in built_in python_model; do
  mkdir -p expected/$name
  teson train $name.toml --run-dir=whole-$name
  cp whole-$name/{ledger.jsonl,metrics.jsonl,summary.json} expected/$name
  teson train $name.toml --steps=3
done

patient=--set=cluster.heartbeat_ms=1000
python census.py job.json
mv result.json expected/census.json
teson launch $patient --set=train.device=cpu --set=train.threads=1 --replicas=1 --steps=6 census.py job.json

python -m torch.distributed.run --standalone --local-addr=127.0.0.1 --nproc-per-node=2 ddp.py
mv result.json expected/ddp.json
rm -r ddp-out
DIES_IN_STEP=8 teson torchrun $patient --nproc-per-node=2 --max-restarts=0 '--resume={ddp-out/step_*}' ddp.py && exit 1

python learner.py plain
mv result.json expected/learner.json
python learner.py store && exit 1

python hosts.py
tar -cJf "$here/runs.tar.xz" --numeric-owner --sort=name --exclude={secret,lock,.lock,job_lock,sockets,logs,report.html,'events.out.*'} \
  runs/{built_in,python_model,census,learner} teson-runs ddp-out ./*_job.json expected
