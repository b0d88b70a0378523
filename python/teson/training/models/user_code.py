"""Finds the user's code by name, and sets the state in which it runs."""

from __future__ import annotations

import ast
import functools
import importlib
import os
import random
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from teson.common.problems import InputError, words_of
from teson.common.settings import Settings

_NAMES = ("model.module", "model.loss", "data.function", "data.dataset", "data.validation_dataset")


def load(name: str) -> Any:
    """What "FILE.py:NAME" or "PACKAGE.MODULE:NAME" stands for.

    NAME may be followed by literal arguments, "NAME(2, width=64)": these make a functools.partial.
    """
    if bound := re.fullmatch(r"(.*?:[\w.]+)(\(.*\))", name):
        call = ast.parse(f"f{bound[2]}", mode="eval").body
        if not isinstance(call, ast.Call):
            raise ValueError(f"expected NAME or NAME(ARGUMENTS), found '{name}'")
        keywords = {str(each.arg): ast.literal_eval(each.value) for each in call.keywords}
        return functools.partial(load(bound[1]), *map(ast.literal_eval, call.args), **keywords)
    place, _, attribute = name.rpartition(":")
    if place.endswith(".py"):
        path = os.path.abspath(place)
        if not os.path.exists(path):
            raise FileNotFoundError(
                f"'{path}' is not there: files are named relative to the folder in which "
                "`teson train` is called"
            )
        sys.path.insert(0, os.path.dirname(path))
        module = importlib.import_module(os.path.basename(place)[:-3])
        if os.path.abspath(module.__file__ or "") != path:
            raise ImportError(
                f"'{path}' has the name of another module, '{module.__file__}': rename the file"
            )
    else:
        module = importlib.import_module(place)
    found: Any = module
    for part in attribute.split("."):
        found = getattr(found, part)
    return found


def import_all(settings: Settings) -> None:
    """Imports the job's files in one order and from one seed, then seeds again.

    So whatever they draw, and whatever is built next, is the same in every process.
    """
    seed = settings["train.seed"] % 2**32
    seed_all(seed)
    for key in _NAMES:
        if settings[key]:
            load(settings[key])
    seed_all(seed)


@contextmanager
def users_errors() -> Iterator[None]:
    """For the controller's helper process: errors of the user's code become InputError."""
    sys.path.insert(1, os.getcwd())  # as in a worker
    os.environ["PYTHONBREAKPOINT"] = "0"  # standard input is the controller's socket
    try:
        yield
    except (InputError, MemoryError):
        raise
    except (Exception, SystemExit) as error:
        raise InputError(words_of(error)) from error


def seed_all(seed: int) -> None:
    """Seeds the host's generators. A device's generator is seeded by whoever computes on it."""
    torch.default_generator.manual_seed(seed)
    random.seed(seed)
    if "numpy" in sys.modules:
        sys.modules["numpy"].random.seed(seed)


def generator_states() -> tuple[Any, ...]:
    """Of the generators that `seed_all` seeds."""
    numpy = sys.modules.get("numpy")
    return torch.get_rng_state(), random.getstate(), numpy and numpy.random.get_state()


def set_generator_states(states: tuple[Any, ...]) -> None:
    torch.set_rng_state(states[0])
    random.setstate(states[1])
    if states[2] and "numpy" in sys.modules:
        sys.modules["numpy"].random.set_state(states[2])


@contextmanager
def keeping_generators() -> Iterator[None]:
    """Afterwards, the generators that `seed_all` seeds are as they were before."""
    states = generator_states()
    try:
        yield
    finally:
        set_generator_states(states)


@contextmanager
def evaluating(module: torch.nn.Module) -> Iterator[None]:
    """Eval mode, after which each part has its own mode again."""
    modes = [(part, part.training) for part in module.modules()]
    module.eval()
    try:
        yield
    finally:
        for part, training in modes:
            part.training = training


def enter_train_mode(module: torch.nn.Module, path: str = "") -> None:
    """`from_pretrained` returns a model in eval mode, which may be wrapped in another. Within a
    module that is in train mode, a frozen part or a single layer is in eval mode on purpose."""
    parts = dict(module.named_children())
    if module.training:
        for name, part in parts.items():
            enter_train_mode(part, f"{path}.{name}")
    elif not path or (parts and any(parameter.requires_grad for parameter in module.parameters())):
        module.train()
    else:
        print(f"teson: module{path} stays in eval mode", flush=True)
