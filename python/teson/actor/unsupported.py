"""The parts of Monarch that Tesón does not provide, and what to use instead."""

from __future__ import annotations

from typing import TYPE_CHECKING

HOSTS = "use teson.job, or `teson run --nodes N` or `--hosts` with cluster_hosts()"
SETTINGS = "remove the call; see `teson run --help` for --listen, --encrypt and --heartbeat"
_ALTERNATIVES = {
    "attach attach_to_workers hosts_from_config run_worker_loop_forever "
    "run_worker_loop_until_shutdown start_worker_loop_forever": HOSTS,
    "ChannelTransport config enable_transport": SETTINGS,
    "activate fetch_shard propagate rank_tensor rank_tensors remote rref": (
        "there is no tensor engine, so compute in endpoints, with teson.spmd and torch.distributed"
    ),
    "debug_controller get_meter span traced": "use `teson ps`, `teson logs` and `teson trace`",
    "as_endpoint": "declare the method with @endpoint",
    "returns_future": "use `async def`",
    "ProcId Uid host_mesh proc_id": "use this_proc(), this_host() and current_actor_name()",
    "abort kill stop": "call sys.exit() in an endpoint, or stop() on the actor or proc mesh",
    "sync_workspace with_python_executable": "give all hosts the same code and Python",
    "proc_bind": "call os.sched_setaffinity in the actor's constructor",
}


def explain(name: str, alternative: str) -> str:
    return f"Tesón does not provide Monarch's {name}: {alternative} (docs/guides/from_monarch.md)"


def missing(owner: str, name: str, known: type[Exception] = AttributeError) -> Exception:
    """Returns the error for a missing attribute. Its class is `known` if Monarch has the name."""
    for names, alternative in _ALTERNATIVES.items():
        if name in names.split():
            return known(explain(name, alternative))
    return AttributeError(f"{owner} has no attribute {name!r}")


def refuse(alternative: str, name: str) -> None:
    """Is the `__getattr__` of a module that only stands in for Monarch's."""
    if name.startswith("_"):
        raise AttributeError(name)
    raise ImportError(explain(name, alternative))


class Explained:
    """A base class whose missing attributes name their alternatives."""

    if not TYPE_CHECKING:

        def __getattr__(self, name):
            raise missing(type(self).__name__, name)
