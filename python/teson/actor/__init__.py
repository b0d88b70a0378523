"""Meshes of Python actors, with Monarch's API. The manual is docs/guides/python_actors.md.

A program has one *main process*, which runs the user's script, and any number of *procs*: Python
processes that the program has spawned on its hosts. An *actor* is an object with a mailbox that
lives in one of these processes. A *mesh* is a handle to an array of hosts, procs or actors, and the
*owner* of a mesh is the actor, or the main program, that has spawned the mesh.

To follow a call through the code, read these modules in order:

1. actor_mesh.py: an `Endpoint` encodes the arguments (message/), and passes them to the C++
   runtime (native.py).
2. hosting.py: in the receiving process, a `HostedActor` decodes the message and runs the method.
3. future.py: the caller waits for the replies.

The runtime's own work is done by two actors. The `Agent` of each process starts and stops the
actors there (agent.py). The `Controller` in the main process starts all procs, and reports each
failure to the owner of the failed mesh (controller.py, ownership.py). process.py starts both.
"""

from typing import TYPE_CHECKING

from . import process, unsupported
from .actor import Actor, Context, concurrent_endpoint, endpoint
from .actor_mesh import Endpoint
from .channels import Accumulator, Channel, PortReceiver, send
from .compat import InvalidReferenceReason as InvalidReferenceReason
from .compat import UndeliverableMessageEnvelope as UndeliverableMessageEnvelope
from .compat import settings as config  # noqa: F401
from .compat.settings import ChannelTransport as ChannelTransport
from .compat.settings import enable_transport as enable_transport
from .compat.telemetry import get_meter as get_meter
from .compat.telemetry import span as span
from .compat.telemetry import traced as traced
from .errors import ActorError, MeshFailure, SupervisionError, unhandled_fault_hook
from .future import Future
from .ports import Port
from .proc_mesh import HostMesh, ProcMesh, default_bootstrap_cmd
from .process import (
    cluster_hosts,
    context,
    current_actor_name,
    current_rank,
    current_size,
    get_or_spawn_controller,
    shutdown_context,
    this_host,
    this_proc,
)
from .shape import Extent, Point, ValueMesh

__all__ = [
    "Accumulator",
    "Actor",
    "ActorError",
    "Channel",
    "Context",
    "Endpoint",
    "Extent",
    "Future",
    "HostMesh",
    "MeshFailure",
    "Point",
    "Port",
    "PortReceiver",
    "ProcMesh",
    "SupervisionError",
    "ValueMesh",
    "cluster_hosts",
    "concurrent_endpoint",
    "context",
    "current_actor_name",
    "current_rank",
    "current_size",
    "default_bootstrap_cmd",
    "endpoint",
    "get_or_spawn_controller",
    "send",
    "shutdown_context",
    "this_host",
    "this_proc",
    "unhandled_fault_hook",
]

# Programs assign to `teson.actor.unhandled_fault_hook`, so each failure looks up that name anew.
process.on_unhandled_fault = lambda failure: unhandled_fault_hook(failure)

if not TYPE_CHECKING:

    def __getattr__(name):
        # An import statement would replace the text of an AttributeError.
        raise unsupported.missing(__name__, name, ImportError)
