"""The parts of Monarch that Tesón does not provide, and what to use instead."""

from __future__ import annotations

from typing import TYPE_CHECKING

HOSTS = "use teson.job, or `teson run --nodes N` or `--hosts` with cluster_hosts()"
_NO_TENSOR_ENGINE = (
    "there is no tensor engine, so compute in endpoints, with teson.spmd and torch.distributed"
)
_TOOLS = "use `teson ps`, `teson logs` and `teson trace`"
_SAME_CODE = "give all hosts the same code and Python"
# Each key lists names of Monarch, and its value says what to use in their place.
_ALTERNATIVES = {
    "attach attach_to_workers hosts_from_config run_worker_loop_forever "
    "run_worker_loop_until_shutdown start_worker_loop_forever": HOSTS,
    "activate call_on_shard_and_fetch coalescing fetch_shard get_active_mesh get_active_stream "
    "grad_function grad_generator no_mesh propagate rank_tensor rank_tensors remote rref "
    "slice_mesh to_mesh OpaqueRef RemoteProcessGroup Simulator Stream Tensor": _NO_TENSOR_ENGINE,
    "debug_controller": _TOOLS,
    "open_ranked": "send the rank with the value",
    "as_endpoint": "declare the method with @endpoint",
    "returns_future": "use `async def`",
    "ProcId Uid host_mesh": "use this_proc(), this_host() and current_actor_name()",
    "stop": "call stop() on the actor or proc mesh",
    "sync_workspace with_python_executable": _SAME_CODE,
    "proc_bind": "call os.sched_setaffinity in the actor's constructor",
}
# The same for Monarch's modules, by the first part of their name after `monarch.`.
_MODULE_ALTERNATIVES = {
    "builtins common controller fetch gradient mesh_controller simulator tensor_engine": (
        _NO_TENSOR_ENGINE
    ),
    "distributed_telemetry monarch_dashboard": _TOOLS,
    "gather_mount remotemount": _SAME_CODE,
    "job tools": "get hosts from a job class of monarch.job, or from `teson run`",
}


def explain(name: str, alternative: str) -> str:
    return f"Tesón does not provide Monarch's {name}: {alternative} (docs/guides/from_monarch.md)"


def alternative_in(table: dict[str, str], name: str) -> str | None:
    """Looks up a name in a table whose keys are lists of names."""
    return next((text for names, text in table.items() if name in names.split()), None)


def explain_module(module: str) -> str:
    """Returns the error text for a module below `monarch` that has no alias."""
    if alternative := alternative_in(_MODULE_ALTERNATIVES, module.split(".")[1]):
        return explain(f"module {module}", alternative)
    return explain(f"module {module}", "import from monarch.actor, .job, .rdma or .spmd")


def missing(owner: str, name: str, known: type[Exception] = AttributeError) -> Exception:
    """Returns the error for a missing attribute. Its class is `known` if Monarch has the name."""
    if alternative := alternative_in(_ALTERNATIVES, name):
        return known(explain(name, alternative))
    return AttributeError(f"{owner} has no attribute {name!r}")


def refuse(alternative: str, name: str) -> None:
    """Serves as the `__getattr__` of an empty module that takes the place of one of Monarch's."""
    if name.startswith("_"):
        raise AttributeError(name)
    raise ImportError(explain(name, alternative))


class Explained:
    """A base class that names the alternative when a program asks for an attribute of Monarch's."""

    if not TYPE_CHECKING:

        def __getattr__(self, name):
            raise missing(type(self).__name__, name)
