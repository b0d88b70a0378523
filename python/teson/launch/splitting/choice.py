"""Chooses how to split a block: in the cheapest way that passes the block's check."""

from __future__ import annotations

import weakref
from typing import NamedTuple

from torch import nn

from teson.launch import Refusal
from teson.launch.compat import Original
from teson.launch.runtime import notes, process
from teson.notices import Cost

from . import check, group, mixers
from .block_call import BlockCall

_GUIDE = "docs/guides/launch_gpus.md#train-on-long-sequences"


class Way(NamedTuple):
    cuts_layers: bool  # whether the block is under tensor parallelism
    mixer: str = ""  # the name of the child that gets all tokens
    why_whole: str = ""  # why the block cannot be split without that


# A block has a way for each state in which it has been checked.
_ways: weakref.WeakKeyDictionary[nn.Module, dict[object, Way]] = weakref.WeakKeyDictionary()


def way_of(call: BlockCall, forward: Original, why_uncut: str | None) -> Way | None:
    """Returns None if the block's weights are not finite. All ranks of the group must call it.

    `why_uncut` says why the model's `tp_plan` cannot be followed, if that is known already."""
    ways = _ways.setdefault(call.block, {})
    state = call.block.training, why_uncut, *map(type, call.block.modules())
    if state not in ways and (way := _find(call, forward, why_uncut)):
        ways[state] = way
    return ways.get(state)


def _find(call: BlockCall, forward: Original, why_uncut: str | None) -> Way | None:
    if group.current.cuts_layers and not why_uncut:
        call.cuts_layers = True
        why_uncut = check.obstacle_of(call, forward)
        if not why_uncut:
            return None if why_uncut is None else Way(cuts_layers=True)
        call.cuts_layers = False
    obstacle = check.obstacle_of(call, forward)
    if obstacle is None:
        return None
    way = _with_mixer(call, forward, obstacle) if obstacle else Way(cuts_layers=False)
    if why_uncut:
        warn_once(
            f"--tensor-parallel cannot follow the tp_plan of {type(call.block).__name__}, since "
            f"{why_uncut}. Its tokens are split as under --context-parallel, so each worker "
            "gathers its whole weights"
        )
    return way


def _with_mixer(call: BlockCall, forward: Original, obstacle: str) -> Way:
    for name, child in call.block.named_children():
        call.mixer = child
        with mixers.gathering(child):
            if check.obstacle_of(call, forward) == "":
                return Way(cuts_layers=False, mixer=name, why_whole=obstacle)
    raise refusal(call.block, obstacle)


def refusal(block: nn.Module, obstacle: str) -> Refusal:
    return Refusal(
        f"{group.current.option} cannot split {type(block).__name__}, since {obstacle}. Use "
        f"--shards instead ({_GUIDE})"
    )


def warn_once(text: str) -> None:
    notes.agree(text, lambda: process.worker().warn(Cost(text)))
