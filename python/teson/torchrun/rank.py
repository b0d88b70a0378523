"""Installs Tesón's hooks in a Python process, before its script runs.

This module imports no library such as torch, since the script may first set variables that the
library reads on import. Each library is hooked when the script imports it.
"""

from __future__ import annotations

import functools
import os
import sys
import traceback
from collections.abc import Callable
from types import ModuleType, TracebackType
from typing import Any

from teson.common.dependency import Original
from teson.common.imports import AfterImport
from teson.torchrun import collectives, frameworks, messages, patches, writers
from teson.torchrun.channel import NODE_VARIABLE
from teson.torchrun.exceptions import classify
from teson.torchrun.files.appends import Appends
from teson.torchrun.groups import adapter as torchft_adapter
from teson.torchrun.groups.steps import GroupSteps
from teson.torchrun.hf import trainer as hf_trainer
from teson.torchrun.link import Claim, Link
from teson.torchrun.repetition import FileAccesses
from teson.torchrun.restart import census, generators
from teson.torchrun.saves import Saves
from teson.torchrun.sigterm import defer_sigterm_of_loaders
from teson.torchrun.steps import Steps

_CAUSE_CHARACTERS_MAX = 300
_saves: Saves | None = None  # once this process is attached


def attach(site_folder: str) -> None:
    """Connects to the node, and registers the hooks. `site_folder` holds our sitecustomize.py."""
    global _saves
    try:
        link = Link(os.environ[NODE_VARIABLE])
    except (KeyError, OSError):  # The node is out of reach, so nothing is checked.
        return
    is_program = link.job.options["no-python"] == "1"
    if not is_program and link.job.ranks > 1:  # This is a rank, so its children are not.
        others = [each for each in os.environ.pop("PYTHONPATH").split(":") if each != site_folder]
        if others:
            os.environ["PYTHONPATH"] = ":".join(others)
    if not is_program and link.job.is_launched:  # A parent may expect an exception.
        patches.PYTHON.replace("sys:excepthook", functools.partial(_report, link))
    if link.rank == 0:
        FileAccesses(link)
    # Children must not all draw the same numbers, nor a healed group its first ones again.
    if link.job.is_launched and not link.job.options["replicas"]:
        AfterImport(generators.seeders(f"{link.job.past['seed']} {link.rank}"))

    steps = GroupSteps(link) if link.job.options["replicas"] else Steps(link)
    saves = _saves = Saves(link, steps)
    if not link.job.options["replicas"]:  # A healed group repeats no step.
        Appends(saves)
    adapters: dict[str, Callable[..., Any]] = {
        "torch": _adapt_torch,
        "torch.distributed.algorithms.join": _adapt_join,
        "transformers.trainer": hf_trainer.adapt,
        **writers.ADAPTERS,
        **frameworks.ADAPTERS,
        **torchft_adapter.ADAPTERS,
    }
    AfterImport(
        {name: functools.partial(link.guarded, adapt, saves) for name, adapt in adapters.items()}
    )


def should_save() -> bool:
    """Implements `teson.should_save`. The first call offers saves on request."""
    if _saves is None or _saves.link.is_detached:
        return False
    link = _saves.link
    if link.offer is None:
        frameworks.offer_saves(link, by_script=True)
    elif not link.offer.by_script:  # A framework's loop is running, and is asked by its adapter.
        return False
    return link.should_save(_saves.steps.count)


def _adapt_torch(saves: Saves, torch: ModuleType) -> None:
    if not saves.link.is_detached:
        saves.link.join(Claim.IMPORTS_TORCH)
    saves.link.guarded(saves.steps.install)
    saves.link.guarded(census.install)
    saves.link.guarded(writers.watch_torch, saves, torch)
    saves.link.guarded(defer_sigterm_of_loaders, saves.link)
    if torch.distributed.is_available():
        if saves.link.job.has_store:
            saves.link.guarded(collectives.serve_other_ports, saves.link.job)

        @patches.PROCESS_GROUPS.wrap("torch.distributed.distributed_c10d:_update_default_pg")
        def update_default_group(plain: Original, group: object) -> None:
            plain(group)
            if group is not None:
                saves.link.guarded(saves.link.join, Claim.HAS_PROCESS_GROUP)
                saves.steps.passes.reset()  # A fork has removed the hook on module calls.


def _adapt_join(saves: Saves, _: ModuleType) -> None:
    @patches.JOIN.wrap("torch.distributed.algorithms.join:Join._get_num_nonjoined_procs")
    def count_working_ranks(plain: Original, join: object) -> object:
        """A rank that has run out of data calls this before each iteration of the other ranks."""
        working = plain(join)
        if working:
            saves.link.guarded(saves.steps.sit_out_pass)
        return working


def _report(
    link: Link, kind: type[BaseException], error: BaseException, frames: TracebackType | None
) -> None:
    """Sends an uncaught exception to the controller, which shows only the root cause's."""
    if link.is_detached:
        return sys.__excepthook__(kind, error, frames)
    cause = f"{kind.__name__}: {error}".splitlines()[0][:_CAUSE_CHARACTERS_MAX]
    text = "".join(traceback.format_exception(kind, error, frames))
    link.send(messages.Raised(failure_kind=classify(error), cause=cause, traceback=text))
