"""Adapts torchft: hosts its store, and under --replicas also addresses and watches its groups."""

from __future__ import annotations

import functools
import inspect
import os
import socket
import sys
from collections.abc import Callable
from typing import Any

from teson.common.dependency import Original
from teson.torchrun import patches
from teson.torchrun.groups.steps import Commit, GroupSteps
from teson.torchrun.saves import Saves

_MANAGER = "torchft.manager:Manager"


def _adapt_manager(saves: Saves, module: Any) -> None:
    job = saves.link.job

    @functools.cache
    def host_store() -> Any:
        """Hosts the store that torchft expects from torchrun's agent, if the node cannot."""
        shared = {"is_master": True, "multi_tenant": True, "wait_for_workers": False}
        return module.TCPStore(job.address, job.port, **shared)

    @patches.TORCHFT.wrap(f"{_MANAGER}.__init__")
    def init(plain_init: Original, *args: Any, **keywords: Any) -> None:
        if job.rank == 0 and not job.has_store:
            saves.link.guarded(host_store)
        plain_init(*args, **keywords)

    if isinstance(saves.steps, GroupSteps):
        _follow_commits(saves, saves.steps)
        saves.link.guarded(_publish_address, job.own_address)
        saves.link.guarded(_publish_store_address, job.own_address)
        saves.link.guarded(_ignore_healing, saves)


def _follow_commits(saves: Saves, steps: GroupSteps) -> None:
    link = saves.link

    def on_commit(manager: Any) -> None:
        steps.on_commit(Commit(manager._quorum_id, manager.current_step()))

    @patches.TORCHFT.wrap(f"{_MANAGER}.__init__")
    def init(plain_init: Original, *args: Any, **keywords: Any) -> None:
        steps.has_manager = True
        plain_init(*args, **keywords)

    @patches.TORCHFT.wrap(f"{_MANAGER}.start_quorum")
    def start_quorum(plain_start: Original, *args: Any, **keywords: Any) -> Any:
        link.guarded(steps.on_quorum)
        return plain_start(*args, **keywords)

    @patches.TORCHFT.wrap(f"{_MANAGER}.should_commit")
    def should_commit(plain_should_commit: Original, self: Any, *args: Any, **keywords: Any) -> Any:
        if commits := plain_should_commit(self, *args, **keywords):
            link.guarded(on_commit, self)
        else:
            link.guarded(steps.on_abort, self.errored())
        return commits


def _follow_fragments(saves: Saves, module: Any) -> None:
    steps = saves.steps
    if not isinstance(steps, GroupSteps):
        return

    def note_fragment(fragment: Any) -> None:
        steps.fragment = set(map(id, fragment._model_fragment.parameters()))

    @patches.TORCHFT.wrap("torchft.local_sgd:_StreamingDiLoCoFragment.perform_sync")
    def perform_sync(plain_sync: Original, self: Any) -> Any:
        saves.link.guarded(note_fragment, self)
        try:
            return plain_sync(self)
        finally:
            steps.fragment = None


def _publish_address(address: str) -> None:
    """Has torchft publish the node's address, since other pods cannot resolve a pod's hostname.

    A script keeps a name of its own choice, whether that is an argument or a patch of `socket`.
    """
    hostname = os.uname().nodename
    host = f"[{address}]" if ":" in address else address

    @patches.TORCHFT.wrap(f"{_MANAGER}.__init__")
    def init(plain_init: Original, *args: Any, **keywords: Any) -> None:
        signature = inspect.signature(plain_init)
        given = signature.bind_partial(*args, **keywords).arguments
        default = signature.parameters.get("hostname")
        if default and default.default == hostname and "hostname" not in given:
            keywords["hostname"] = host
        plain_init(*args, **keywords)

    @patches.TORCHFT.wrap("torchft.checkpointing.http_transport:HTTPTransport.address")
    def transport_address(plain_address: Original, self: Any) -> str:
        url: str = plain_address(self)
        if _avoids_proxy_only_by_name(hostname, address):
            return url
        return url.replace(f"//{hostname}:", f"//{host}:", 1)


class _SocketWithAddress:
    """Stands in for the module `socket` within torchft, and has an address for a hostname."""

    def __init__(self, address: str) -> None:
        self._address = address

    def __getattr__(self, name: str) -> Any:
        return getattr(socket, name)

    def gethostname(self) -> str:
        name = socket.gethostname()
        return self._address if name == os.uname().nodename else name


def _publish_store_address(address: str) -> None:
    """After release 0.2, each process group hosts a store, and publishes that by name too."""
    if hasattr(sys.modules.get("torchft.process_group"), "socket"):
        patches.TORCHFT_STORES.replace("torchft.process_group:socket", _SocketWithAddress(address))


def _avoids_proxy_only_by_name(hostname: str, address: str) -> bool:
    """Whether `no_proxy` lists the nodes by name, so that an address would lead to the proxy."""
    from urllib.request import getproxies, proxy_bypass  # torchft has imported it by now.

    return "http" in getproxies() and bool(proxy_bypass(hostname)) and not proxy_bypass(address)


def _ignore_healing(saves: Saves) -> None:
    """The state that a group exports to heal another group is no checkpoint."""

    def heal(plain: Original, self: Any) -> Any:
        with saves.ignoring_writes():
            return plain(self)

    for method in ("_manager_state_dict", "_apply_pending_state_dict"):
        patches.TORCHFT.wrap(f"{_MANAGER}.{method}")(heal)


def _let_groups_survive(saves: Saves, module: Any) -> None:
    """Keeps a replica group alive when another group dies in the middle of a step.

    After a failed all-reduce, the communication hook of torchft 0.2 has no future to return, and
    raises an exception in every surviving group.
    """
    if not saves.link.job.options["replicas"]:
        return

    @patches.TORCHFT.wrap("torchft.ddp:DistributedDataParallel._comm_hook")
    def hook(plain_hook: Original, state: Any, bucket: Any) -> Any:
        try:
            return plain_hook(state, bucket)
        except (AssertionError, AttributeError):  # The step's later buckets raise the latter.
            if not state.errored():
                raise
        # The manager knows of the error, and will not commit these gradients.
        future = module.torch.futures.Future()
        future.set_result(bucket.buffer())
        return future


ADAPTERS: dict[str, Callable[[Saves, Any], object]] = {
    "torchft.ddp": _let_groups_survive,
    "torchft.local_sgd": _follow_fragments,
    "torchft.manager": _adapt_manager,
}
