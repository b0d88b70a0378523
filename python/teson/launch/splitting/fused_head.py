"""Lets TRL's fused LM head, which never makes the logits, score only this rank's tokens."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from teson.launch.compat import FUSED_HEAD

from . import group
from .split_tensor import gathered, joined, own_tokens

_PATH = "trl.trainer.utils:_ChunkedLogProbFunction"
_BY_TOKEN = {"hidden", "targets", "support_ids", "score_ids"}


@contextmanager
def splitting_fused_head(may_split: Callable[[list[Tensor]], bool]) -> Iterator[None]:
    """`may_split` takes the head's parameters. With other releases of TRL, the head stays whole."""
    if "trl.trainer.utils" not in sys.modules or not FUSED_HEAD.is_met():
        yield
        return
    original = FUSED_HEAD.original(_PATH)
    FUSED_HEAD.replace(_PATH, _split_version(original, may_split))
    try:
        yield
    finally:
        FUSED_HEAD.replace(_PATH, original)


@functools.cache
def _split_version(original: Any, may_split: Callable[[list[Tensor]], bool]) -> type:
    names = list(inspect.signature(original.forward).parameters)[1:]

    def apply(*arguments: Any) -> Any:
        tensors = {name: x for name, x in zip(names, arguments) if isinstance(x, Tensor)}
        count = len(tensors["hidden"])
        is_known = tensors.keys() <= _BY_TOKEN | {"weight", "bias"}
        parameters = [each for name, each in tensors.items() if name not in _BY_TOKEN]
        group.current.expect_equal(tensors.get("targets"), "labels")
        if not is_known or count < group.current.size or not may_split(parameters):
            return original.apply(*arguments)
        own = (
            own_tokens(each[None])[0] if name in _BY_TOKEN and each is not None else each
            for name, each in zip(names, arguments)
        )
        return tuple(
            None if each is None else gathered(joined(each[None], count))[0]
            for each in original.apply(*own)
        )

    eager = torch.compiler.disable(apply)  # type: ignore[no-untyped-call]
    return type(original.__name__, (), {"apply": staticmethod(eager)})
