"""Submits a SLURM job that runs where.py inside the allocation, and ends with that program."""

import sys

from teson.job import SlurmJob

job = SlurmJob({"trainers": 2, "judge": 1}, gpus_per_node=8, time_limit="8:00:00")
job.apply(client_script=f"{sys.executable} where.py")
