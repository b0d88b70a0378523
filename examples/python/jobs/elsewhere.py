"""Gets hosts without SLURM: over ssh, emulated on this machine, or this machine itself."""

from where import nodes_of

from teson.job import LocalJob, ProcessJob, SSHJob

if __name__ == "__main__":
    over_ssh = SSHJob(spares=["n3"])
    over_ssh.add_mesh("hosts", ["n1", "n2"])
    for job in over_ssh, ProcessJob({"hosts": 2}), LocalJob():
        print(nodes_of(job.state(cached_path=None).hosts))
        job.kill()
