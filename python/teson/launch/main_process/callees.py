"""Recognizes the library functions that a guarded block calls.

A call is followed from the frame's variables to the function, so `from wandb import init as start`
is W&B's `init`, and a script's own `init` is not. No property or other code of the script runs.
"""

from __future__ import annotations

import ast
import enum
import functools
import inspect
import logging
from collections.abc import Collection
from fnmatch import fnmatchcase
from types import ModuleType
from typing import Any

UNKNOWN: Any = object()  # This marker stands for a value that exists only once the block runs.


class Effect(enum.Enum):
    """What a known function does."""

    WAITS = enum.auto()  # The function waits for the other ranks.
    NEEDS_ALL = enum.auto()  # The function is a collective call of the job.
    CHANGES_MODEL = enum.auto()
    # The function configures the process or an object, where the census may not see the change.
    CONFIGURES = enum.auto()
    MUTATES = enum.auto()  # The method changes its own object.
    LOGS = enum.auto()
    WRITES = enum.auto()
    MAKES_FOLDER = enum.auto()
    COMPUTES = enum.auto()  # The function has no effect that matters.


_CONTAINER_METHODS = "append extend insert add update setdefault pop clear"
# Each row has an effect, owners and their functions, and the first row that fits counts. An owner
# is a library or one of its classes. "unknown" stands for an object that the block itself makes,
# such as `p` in `for p in model.parameters()`, and "kept" for one that the job keeps.
_KNOWN = (
    (Effect.WAITS, "torch accelerate", "barrier wait_for_everyone"),
    (Effect.NEEDS_ALL, "transformers.Trainer", "train"),
    (Effect.NEEDS_ALL, "teson.Job", "steps accumulate keep shard map once"),
    (Effect.CHANGES_MODEL, "torch.Module", "to cpu half bfloat16 float"),
    (
        Effect.CHANGES_MODEL,
        "torch peft transformers unknown",
        "*[a-z]_ *merge_adapter merge_and_unload load_state_dict resize_token_embeddings",
    ),
    (
        Effect.CONFIGURES,
        "torch numpy random accelerate transformers peft datasets diffusers huggingface_hub",
        "set_* enable_* disable_* register_* seed manual_seed login add_callback init_trackers",
    ),
    (
        Effect.CONFIGURES,
        "wandb mlflow trackio swanlab clearml comet_ml logging os posix builtins",
        "init login start_run set_experiment set_*_uri basicConfig addHandler setLevel chdir",
    ),
    (Effect.CONFIGURES, "builtins", "setattr"),
    (Effect.MUTATES, "builtins collections", _CONTAINER_METHODS),
    (Effect.MUTATES, "torch.Module", "eval append extend insert update"),
    (Effect.MUTATES, "torch kept", "step update*"),
    (Effect.LOGS, "logging loguru warnings tqdm", "*"),
    (Effect.LOGS, "builtins accelerate transformers.Trainer", "print super log"),
    (Effect.WRITES, "_io pathlib json yaml pickle unknown", "write writelines write_text dump"),
    (Effect.MAKES_FOLDER, "os posix pathlib unknown", "makedirs mkdir"),
    (Effect.COMPUTES, "builtins io copy posixpath", "*"),
    (Effect.COMPUTES, "unknown", "get items pop split"),
)


def effect_of(call: ast.Call, variables: dict[str, Any], kept: Collection[object]) -> Effect | None:
    """Returns the effect of a call if it goes to a known function, given the frame's variables."""
    function = _value_of(call.func, variables)
    name = getattr(call.func, "attr", "")
    owners = []
    if isinstance(call.func, ast.Attribute):
        receiver = _value_of(call.func.value, variables)
        owners = _owners_of(receiver, name) + ["kept"] * (id(receiver) in map(id, kept))
    if isinstance(function, type) or inspect.isroutine(function):
        name = name or getattr(function, "__name__", "")
        owners.append(_library_of(function))
    return _look_up(frozenset(owners), name)


@functools.cache
def _look_up(owners: frozenset[str], name: str) -> Effect | None:
    for effect, known_owners, patterns in _KNOWN:
        if owners.intersection(known_owners.split()):
            if any(fnmatchcase(name, pattern) for pattern in patterns.split()):
                return effect
    return None


def _owners_of(receiver: Any, name: str) -> list[str]:
    """Returns the libraries and classes that give `receiver` the attribute `name`."""
    if receiver is UNKNOWN:
        return ["unknown"]
    if issubclass(type(receiver), ModuleType):
        return [receiver.__name__.partition(".")[0]]
    classes = list((receiver if isinstance(receiver, type) else type(receiver)).__mro__[:-1])
    # If no class defines the name, the receiver forwards the call, as a PeftModel does.
    classes = [cls for cls in classes if name in vars(cls)] or classes
    return [each for c in classes for each in (_library_of(c), f"{_library_of(c)}.{c.__name__}")]


def _library_of(definition: object) -> str:
    return str(getattr(definition, "__module__", "")).partition(".")[0]


def _value_of(node: ast.expr, variables: dict[str, Any]) -> Any:
    """Returns the value of an expression, or an object of the same kind, or UNKNOWN."""
    if isinstance(node, ast.Name):
        return variables.get(node.id, UNKNOWN)
    if isinstance(node, ast.Call):
        function = _value_of(node.func, variables)
        if function is super:
            return variables.get("self", UNKNOWN)
        return logging.root if function is logging.getLogger else UNKNOWN
    if not isinstance(node, (ast.Attribute, ast.Subscript)):
        return UNKNOWN

    owner = _value_of(node.value, variables)
    submodules = inspect.getattr_static(owner, "_modules", None)
    if isinstance(node, ast.Subscript):
        # Without a constant key, the first entry stands for all entries. An empty container is
        # assumed to hold lists.
        entries = dict(enumerate(owner[:1])) if type(owner) is list else submodules or owner
        if not issubclass(type(entries), dict):
            return UNKNOWN
        first: object = next(iter(dict.values(entries)), [])
        return dict.get(entries, getattr(node.slice, "value", None), first)
    # A lazy package stands in for an attribute that it has not loaded yet.
    if issubclass(type(owner), ModuleType):
        return vars(owner).get(node.attr, owner)
    value = inspect.getattr_static(owner, node.attr, UNKNOWN)
    if value is UNKNOWN and type(submodules) is dict:
        return submodules.get(node.attr, UNKNOWN)
    return UNKNOWN if inspect.isdatadescriptor(value) else value
