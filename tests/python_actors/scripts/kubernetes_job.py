"""Prints the pod behind each mesh of a KubernetesJob."""

import os

from teson.actor import Actor, endpoint
from teson.job.kubernetes import ImageSpec, KubernetesJob


class Pod(Actor):
    @endpoint
    def name(self):
        return os.environ["TESON_POD"]


job = KubernetesJob(namespace="default")
job.add_mesh("trainer", 1, image_spec=ImageSpec("none"))
job.add_mesh("judge", 1)
state = job.state()
meshes = [hosts.spawn_procs().spawn("pod", Pod) for hosts in (state.trainer, state.judge)]
print("pods", *(mesh.name.call_one().get() for mesh in meshes))
job.kill()
