"""Requests hosts from Python, with Monarch's API. The manual is docs/guides/jobs.md."""

from typing import TYPE_CHECKING

from teson.actor import unsupported

from .base import DEFAULT_JOB_PATH, JobState, JobTrait, MeshAdminConfig, TelemetryConfig
from .classes import LocalJob, ProcessJob, SlurmJob, SSHJob
from .kubernetes import ImageSpec, KubeConfig, KubernetesJob
from .loading import job_load, job_loads

__all__ = [
    "DEFAULT_JOB_PATH",
    "ImageSpec",
    "JobState",
    "JobTrait",
    "KubeConfig",
    "KubernetesJob",
    "LocalJob",
    "MeshAdminConfig",
    "ProcessJob",
    "SSHJob",
    "SlurmJob",
    "TelemetryConfig",
    "job_load",
    "job_loads",
]

_ALTERNATIVES = {
    "exec_command shell": "spawn an actor that calls subprocess.run",
    "hosts_from_config": "use ProcessJob",
    "load_current_job set_current_job": "use job_load()",
    "PBSJob": "start the program with `teson run --hosts` in a job of yours, and use any job class",
    "PortForwarder": "forward the port with ssh or kubectl",
}

if not TYPE_CHECKING:

    def __getattr__(name):
        if alternative := unsupported.alternative_in(_ALTERNATIVES, name):
            unsupported.refuse(alternative, name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
