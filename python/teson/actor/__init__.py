"""Meshes of Python actors, with Monarch's API. The manual is docs/python_actors.md."""

from . import process
from .actor import Actor, concurrent_endpoint, endpoint
from .actor_mesh import Endpoint
from .current import context, current_rank, current_size
from .errors import ActorError, MeshFailure, SupervisionError, unhandled_fault_hook
from .future import Future
from .proc_mesh import HostMesh, ProcMesh
from .process import cluster_hosts, this_host, this_proc
from .shape import Point, ValueMesh

__all__ = [
    "Actor",
    "ActorError",
    "Endpoint",
    "Future",
    "HostMesh",
    "MeshFailure",
    "Point",
    "ProcMesh",
    "SupervisionError",
    "ValueMesh",
    "cluster_hosts",
    "concurrent_endpoint",
    "context",
    "current_rank",
    "current_size",
    "endpoint",
    "this_host",
    "this_proc",
    "unhandled_fault_hook",
]

# Programs assign to the hook's name here, so it is looked up at each failure.
process.on_unhandled_fault = lambda failure: unhandled_fault_hook(failure)
