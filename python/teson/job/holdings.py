"""The hosts that each job of this program holds.

This module runs in the main process only. A job that was sent to an actor keeps its key, so all
its copies share one holding.
"""

from __future__ import annotations

import contextlib
import dataclasses
import fcntl
import functools
import os
import pathlib
import threading
from collections.abc import Iterator
from typing import NamedTuple

from teson.actor import HostMesh, process, services, this_host, this_proc
from teson.actor.actor_mesh import controller
from teson.actor.proc_mesh import result_of
from teson.actor.shape import Region
from teson.notices import Cost, NotChecked

from .allocation import Allocation, InUseError
from .folder import BATCH_VARIABLE, Folder
from .spec import DEFAULT_JOB_PATH, Saved, Spec, decode, encode, make_folder, write_private


class Claim(NamedTuple):
    """What the main process needs to know of a job object."""

    key: str
    spec: Spec
    folder: str | None  # of the allocation with which it was saved
    working_folder: str


@dataclasses.dataclass(eq=False)
class _Lease:
    """Neighbouring hosts of the command line, or without `first` the program's own host."""

    spec: Spec
    first: int | None
    cache: str | None

    def indices(self) -> range:
        return (
            range(0) if self.first is None else range(self.first, self.first + self.spec.host_count)
        )

    def all_hosts(self) -> HostMesh:
        return HostMesh(Region(self.indices().start, (("hosts", len(self.indices()), 1),)), None)


_Holding = Allocation | _Lease
_lock = threading.RLock()
_holdings: dict[str, _Holding | None] = {}  # by key; None after a kill
_allocations: dict[str, Allocation] = {}  # by folder
_refused: set[str] = set()  # the keys of jobs whose hosts another program was using


def command_line_count() -> int:
    """Returns how many hosts `teson run` supplies, without the spares."""
    options = services.run_options()
    named = len(options.get("names", ()))
    return int(options.get("nodes") or (named and max(named - options.get("spares", 0), 1)))


def apply(claim: Claim, client_script: str | None) -> None:
    with _lock:
        if not _holding(claim):
            _refused.discard(claim.key)
            _holdings[claim.key] = _request(claim, client_script, None)


def prepare_local_batch(claim: Claim) -> None:
    """Saves a LocalJob where its client will look for it."""
    _check_batch()
    cache = os.path.join(claim.working_folder, DEFAULT_JOB_PATH)
    with _lock, _locked(cache):
        others = [job for job in _read_cache(cache) if job.folder]
        write_private(cache, encode([*others, Saved(claim.spec, None)]))


def prepare(claim: Claim, cache: str | None) -> None:
    """Finds or requests the job's hosts, and calls their agents."""
    with _lock:
        _refused.discard(claim.key)
        holding = _holding(claim)
        if isinstance(holding, Allocation) and not holding.is_running():
            kill(claim)
            raise RuntimeError(
                f"{holding} has ended: it was cancelled, unused for too long or at its time limit. "
                "The next state() requests new hosts"
            )
        holding = holding or _find_or_request(claim, cache)
        if isinstance(holding, Allocation):
            try:
                holding.attach({**services.run_options(), **claim.spec.settings})
            except InUseError:
                _refused.add(claim.key)
                raise
            if cache and not holding.folder.runs_this_program:
                with _locked(cache):
                    _remember(holding, claim.spec, cache)
        _holdings[claim.key] = holding


def meshes(claim: Claim) -> dict[str, HostMesh] | None:
    """Returns None until all hosts have joined."""
    with _lock:
        holding = _holding(claim)
        if not holding:
            raise RuntimeError("the job was killed while its hosts were awaited")
        if isinstance(holding, _Lease) and holding.first is None:
            return dict.fromkeys(holding.spec.meshes, this_host())
        this_proc()  # This starts the runtime.
        if isinstance(holding, Allocation):
            try:
                hosts = holding.hosts()
            finally:
                if holding.folder.is_released:
                    _holdings[claim.key] = None
        else:
            have_joined = result_of(controller().joined_hosts.call_one()) is not None
            hosts = holding.all_hosts() if have_joined else None
        if hosts is None:
            return None
        result_of(
            controller().lend_hosts.call_one(hosts, functools.partial(_give_up, claim, hosts))
        )
        spec = holding.spec
        return {
            name: hosts.slice(hosts=slice(spec.first_host(name), spec.first_host(name) + count))
            for name, count in spec.meshes.items()
        }


def kill(claim: Claim) -> None:
    with _lock:
        holding = _holding(claim)
        if isinstance(holding, Allocation) and claim.key in _refused:
            # Programs kill their jobs in `finally`, which must not end another program's work.
            text = (
                f"{holding} keeps running, since another program was using it. To cancel it: "
                f"{holding.kill_command}"
            )
            services.warn(Cost(text))
            _holdings[claim.key] = None
            _refused.remove(claim.key)
            return
        if isinstance(holding, Allocation):
            holding.release()
        elif holding and holding.first is not None and process.is_running():
            result_of(controller().stop_hosts.call_one(holding.all_hosts(), False))
        for key, each in _holdings.items():
            if each is holding:
                _holdings[key] = None


def is_active(claim: Claim) -> bool:
    with _lock:
        holding = _holding(claim)
        return not holding.folder.is_released if isinstance(holding, Allocation) else bool(holding)


def folder_of(claim: Claim) -> str | None:
    with _lock:
        holding = _holding(claim)
        return str(holding.folder.path) if isinstance(holding, Allocation) else None


def _give_up(claim: Claim, hosts: HostMesh) -> None:
    """Kills the job, unless it has got other hosts since."""
    with _lock:
        holding = _holding(claim)
        if holding and holding.all_hosts() == hosts:
            kill(claim)


def _allocation(folder: str | None) -> Allocation | None:
    """Returns None if the folder was removed."""
    if folder and folder not in _allocations:
        with contextlib.suppress(FileNotFoundError):
            _allocations[folder] = Allocation(Folder(folder))
    return _allocations.get(folder or "")


def _holding(claim: Claim) -> _Holding | None:
    if claim.key not in _holdings and claim.folder:
        _holdings[claim.key] = _allocation(claim.folder)
    return _holdings.get(claim.key)


def _is_leased(spec: Spec) -> bool:
    return spec.kind == "LocalJob" or command_line_count() > 0


def _find_or_request(claim: Claim, cache: str | None) -> _Holding:
    spec = claim.spec
    if batch := _own_batch_job(spec):
        return batch
    if not cache:
        return _request(claim, None, None)
    if _is_leased(spec):
        same = (each for each in _leases() if each.spec == spec and each.cache == cache)
        return next(same, None) or _request(claim, None, cache)
    with _locked(cache):
        return _cached_allocation(spec, cache) or _request(claim, None, cache)


def _check_batch() -> None:
    if command_line_count():
        raise RuntimeError(
            "the hosts of `teson run` end with this program, so they cannot run a batch job; give "
            "client_script itself to `teson run`, or leave out --nodes and --hosts"
        )


def _request(claim: Claim, client_script: str | None, cache: str | None) -> _Holding:
    spec = claim.spec
    if not spec.meshes:
        raise ValueError(f"this {spec.kind} has no meshes; give it some, or call add_mesh first")
    if client_script:
        _check_batch()
    if _is_leased(spec):
        _warn_of_ignored_arguments(spec)
        return _Lease(spec, _first_free_host(spec) if command_line_count() else None, cache)
    folder = Folder.create(claim.working_folder, spec, bool(client_script))
    allocation = _allocations[str(folder.path)] = Allocation(folder)
    # A batch job's program may start, and this program may die, before the launcher returns.
    if client_script:
        batch_cache = os.path.join(claim.working_folder, DEFAULT_JOB_PATH)
        with _locked(batch_cache):
            _remember(allocation, spec, batch_cache)
    elif cache:
        _remember(allocation, spec, cache)
    allocation.start(client_script)
    _holdings[claim.key] = allocation
    return allocation


def _warn_of_ignored_arguments(spec: Spec) -> None:
    """Names the arguments that affect how procs run. Those that request hosts are moot."""
    given = {**spec.options, **spec.settings}
    for name in "env", "health", "deep_check", "interface":
        if given.get(name):
            text = (
                f"{name} of this {spec.kind} is ignored, since `teson run` supplies the hosts; "
                f"give that command --{name.replace('_', '-')}"
            )
            services.warn(NotChecked(text))


def _leases() -> set[_Lease]:
    return {each for each in _holdings.values() if isinstance(each, _Lease)}


def _first_free_host(spec: Spec) -> int:
    taken = {index for lease in _leases() for index in lease.indices()}
    total = command_line_count()
    for first in range(total - spec.host_count + 1):
        if taken.isdisjoint(range(first, first + spec.host_count)):
            return first
    others = f", and other jobs hold {len(taken)}" if taken else ""
    needed = max(len(taken) + spec.host_count, total + 1)
    raise RuntimeError(
        f"the job needs {spec.host_count} hosts for {spec.meshes}, but `teson run` supplies "
        f"{total}{others}; give it {needed} with --nodes or --hosts"
    )


def _own_batch_job(spec: Spec) -> Allocation | None:
    """The program of a batch job gets the meshes of that job, whatever else it specifies."""
    batch = _allocation(os.environ.get(BATCH_VARIABLE))
    if not batch or spec.kind != batch.spec.kind:
        return None
    return batch if spec.meshes.items() <= batch.spec.meshes.items() else None


def _cached_allocation(spec: Spec, cache: str) -> Allocation | None:
    """Refuses a specification that seems to be a changed version of a running job's."""
    saved = [job for job in _read_cache(cache) if job.folder]
    found = filter(None, (_allocation(job.folder) for job in reversed(saved)))
    running = [each for each in found if not each.folder.is_batch and each.is_running()]
    for allocation in running:
        if allocation.spec == spec:
            if not allocation.is_attached:
                services.tell(f"attaching to {allocation}. To cancel it: {allocation.kill_command}")
            return allocation
    # A program with several jobs has attached to the others, or has run with this one before.
    is_known = any(job.spec == spec for job in saved)
    for allocation in running:
        shares_a_mesh = not spec.meshes.keys().isdisjoint(allocation.spec.meshes)
        if shares_a_mesh or not (is_known or allocation.is_attached):
            raise RuntimeError(
                f"'{cache}' names {allocation}, which is still running with another specification: "
                f"{allocation.spec.differences(spec)}. Cancel it with `{allocation.kill_command}`, "
                "or keep both by giving state() another cached_path"
            )
    return None


def _read_cache(cache: str) -> list[Saved]:
    try:
        return decode(pathlib.Path(cache).read_bytes(), f"'{cache}'")
    except FileNotFoundError:
        return []


def _remember(allocation: Allocation, spec: Spec, cache: str) -> None:
    """Puts the job last in the file. A new specification also removes jobs that have ended."""
    own = Saved(spec, str(allocation.folder.path))
    saved = _read_cache(cache)
    if saved[-1:] == [own] and saved[-1].spec.settings == spec.settings:
        return
    is_known = any(job.spec == own.spec for job in saved)

    def stays(job: Saved) -> bool:
        if is_known and job.spec != own.spec:
            return True
        other = _allocation(job.folder)
        return other is not None and other is not allocation and other.is_running()

    write_private(cache, encode([*filter(stays, saved), own]))


@contextlib.contextmanager
def _locked(cache: str) -> Iterator[None]:
    """Keeps two programs that start together from both requesting hosts."""
    make_folder(os.path.dirname(cache))
    with open(f"{cache}.lock", "a") as file:
        # Attaching explains a file system without locks.
        with contextlib.suppress(OSError):
            fcntl.flock(file, fcntl.LOCK_EX)
        yield
