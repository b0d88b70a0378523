#!/bin/bash
# Trains on two nodes, keeps a third as a spare, and goes on in a new job at the time limit.
#SBATCH --job-name=train
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --time=24:00:00
#SBATCH --no-kill
#SBATCH --requeue
#SBATCH --open-mode=append

# Activate your Python environment here, unless it is active in the shell that runs sbatch.

# The variable and the first three options keep srun from ending the other launchers when one
# node is lost, or one process runs out of memory.
export SLURM_OOM_KILL_STEP=0
srun --no-kill --kill-on-bad-exit=0 --wait=0 --cpu-bind=none \
  teson torchrun --run-dir run --same-run --nnodes 2 --nproc-per-node 8 \
  --rdzv-backend c10d --rdzv-endpoint "$(hostname):29500" \
  train.py "$@"
status=$?

# Tesón stops the script shortly before the time limit.
if grep -q '"status": *"stopped"' run/summary.json && [ "${SLURM_RESTART_COUNT:-0}" -lt 20 ]; then
  scontrol requeue "$SLURM_JOB_ID"
fi
exit $status
