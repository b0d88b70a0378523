"""Holds two SLURM jobs at once, and lets an actor use each job's hosts."""

from where import nodes_of

from teson.actor import Actor, endpoint, this_host
from teson.job import SlurmJob


class Group(Actor):
    @endpoint
    def run(self, job: SlurmJob) -> list[str]:
        return nodes_of(job.state(cached_path=None).group)


if __name__ == "__main__":
    jobs = [SlurmJob({"group": 1}, job_name=f"group{number}") for number in range(2)]
    group = this_host().spawn_procs().spawn("group", Group)
    try:
        print([group.run.call_one(job).get() for job in jobs])
    finally:
        for job in jobs:
            job.kill()
