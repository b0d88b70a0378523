"""Chooses how to split a block: in the cheapest way that passes the block's check."""

from __future__ import annotations

import re
import weakref
from contextlib import nullcontext
from typing import NamedTuple

import torch
from torch import nn

from teson.launch.compat import Original
from teson.launch.runtime import notes, process
from teson.notices import Cost

from . import check, group, mixers
from .block_call import BlockCall, Carried


class _Verdict(NamedTuple):
    """The result of one check. A pass holds for all smaller calls, and a failure for all larger.

    So the way for a call does not depend on which calls a worker has had before."""

    batch: int
    length: int
    obstacle: str
    carried: Carried

    def covers(self, batch: int, length: int) -> bool:
        if self.obstacle:
            return batch >= self.batch and length >= self.length
        return batch <= self.batch and length <= self.length


# A block has verdicts for each state in which it has been called, and for each way.
_verdicts: weakref.WeakKeyDictionary[nn.Module, dict[object, list[_Verdict]]]
_verdicts = weakref.WeakKeyDictionary()
_warned: set[str] = set()


def choose(call: BlockCall, forward: Original, why_uncut: str | None) -> bool:
    """Sets the call's way, or returns False if it needs all tokens. All ranks must call it.

    `why_uncut` says why the model's `tp_plan` cannot be followed, if that is known already."""
    block = call.block
    modules = list(block.modules())
    if obstacle := _hook_in(modules) or call.trained_input():
        return _keep_whole(block, obstacle)
    modes = [(type(each), each.training) for each in modules]
    state = torch.is_grad_enabled(), call.layout(), *modes

    def obstacle_with(mixer: str = "") -> str:
        call.mixer = block.get_submodule(mixer) if mixer else None
        known = _verdicts.setdefault(block, {}).setdefault((state, call.cuts_layers, mixer), [])
        return _obstacle_of(call, forward, known)

    if group.current.cuts_layers and not why_uncut:
        call.cuts_layers = True
        if not (why_uncut := call.trained_input() or obstacle_with()):
            return True
        call.cuts_layers = False
    if obstacle := obstacle_with():
        children = () if obstacle == check.NOT_FINITE else block.named_children()
        if all(obstacle_with(name) for name, _ in children):
            return _keep_whole(block, obstacle)
        warn_once(
            f"only a part of {type(block).__name__} is split, since {obstacle}. Every worker of a "
            f"group computes each {type(call.mixer).__name__} on all tokens"
        )
    if why_uncut:
        warn_once(
            f"--tensor-parallel cannot follow the tp_plan of {type(block).__name__}, since "
            f"{why_uncut}. Its tokens are split as under --context-parallel, so each worker "
            "gathers its whole weights"
        )
    return True


def _obstacle_of(call: BlockCall, forward: Original, known: list[_Verdict]) -> str:
    batch, length = call.hidden.shape[:2]
    for verdict in known:
        if verdict.covers(batch, length):
            call.carried = verdict.carried
            return verdict.obstacle
    call.carried = {}
    with nullcontext() if call.mixer is None else mixers.gathering(call.mixer):
        obstacle = check.obstacle_of(call, forward)
    if obstacle != check.NOT_FINITE:
        known.append(_Verdict(batch, length, obstacle, call.carried))
    return obstacle


def _hook_in(modules: list[nn.Module]) -> str:
    """Names a hook that would see only this rank's tokens. Those of the first module see all."""
    for module in modules:
        if any(each is not None and each._backward_hooks for each in module._parameters.values()):
            return f"a parameter of its {type(module).__name__} has a hook"
    for module in modules[1:]:
        tables = module._forward_pre_hooks, module._backward_pre_hooks, module._backward_hooks
        # With hooks of its own, transformers records the outputs that models.py handles.
        origins = (str(getattr(x, "__module__", "")) for x in module._forward_hooks.values())
        if any(tables) or not all(each.startswith("transformers.") for each in origins):
            return f"its {type(module).__name__} has a hook"
    return ""


def _keep_whole(block: nn.Module, obstacle: str) -> bool:
    if obstacle != check.NOT_FINITE:
        warn_once(
            f"{group.current.option} cannot split {type(block).__name__}, since {obstacle}. Every "
            "worker of a group computes that block on all tokens, so --shards may be faster"
        )
    return False


def warn_once(text: str) -> None:
    """Texts that differ only in their numbers count as one."""
    key = re.sub(r"[\d.]+", "", text)
    if key not in _warned and check.ELSEWHERE not in text:
        _warned.add(key)
        notes.agree(key, lambda: process.worker().warn(Cost(text)))
