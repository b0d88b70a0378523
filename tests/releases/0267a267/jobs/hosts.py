"""Gets two hosts from a job, which it saves in the default state file, and then releases them."""

import shutil

from teson.job import DEFAULT_JOB_PATH, ProcessJob, SlurmJob

job = ProcessJob({"trainers": 2}, {"LEVEL": "3"}, idle_timeout=60)
print("hosts:", job.state().trainers.size())
shutil.copy(DEFAULT_JOB_PATH, "process_job.json")
job.kill()
SlurmJob({"trainers": 4}, partition="gpu", gpus_per_node=8, spares=1).dump("slurm_job.json")
