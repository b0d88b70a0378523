#!/bin/sh
# store_run.sh TESON ARCHIVE [LINE…]: makes the run.tar.gz of a release with that release's program, in an empty working folder.
# The archive holds job.toml (with the LINEs), run/ after 30 steps, and in expected/ what the release generates and trains from there.
set -eu
teson=$1 archive=$2
shift 2
printf '%s\n' "$@" 'model = { hidden = 16, layers = 3, heads = 2, kv_heads = 1, feed_forward = 32 }' 'data.vocabulary = 300' \
  'batch = { lanes = 2, sequences = 4, sequence_length = 32 }' 'optimizer = { learning_rate = 0.03, decay_steps = 30 }' \
  'cluster.replicas = 1' 'checkpoint.keep = 1' >job.toml
"$teson" train job.toml --run-dir run --set train.steps=30
mkdir expected
"$teson" generate run --prompt "The keeper" --top-k 3 --tokens 12 >expected/text
cp -a run later
"$teson" train job.toml --run-dir later --set train.steps=34
cp later/metrics.jsonl later/ledger.jsonl expected
tar -czf "$archive" --numeric-owner --exclude=secret --exclude=lock --exclude=.lock --exclude=logs --exclude=report.html \
  --exclude='events.out.*' job.toml run expected
