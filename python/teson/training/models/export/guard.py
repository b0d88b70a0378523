"""Finds what torch.export would drop or freeze without a word."""

from __future__ import annotations

import os
import random
import sys
import traceback
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count, islice
from types import FunctionType, SimpleNamespace
from typing import Any
from unittest import mock

import torch
import torch.utils.checkpoint
from torch.overrides import TorchFunctionMode

from teson.program import LIBRARY
from teson.training.models.mutation import ParameterWatch

from .program import Unsupported

_GRADIENT_CALLS = {
    torch.Tensor.register_hook: "registers a gradient hook",
    torch.Tensor.register_post_accumulate_grad_hook: "registers a gradient hook",
    torch.Tensor.grad_fn.__get__: "uses a tensor's grad_fn",  # type: ignore[union-attr]
    torch.Tensor.backward: "runs a backward pass of its own",
    torch.autograd.backward: "runs a backward pass of its own",
    torch.autograd.grad: "runs a backward pass of its own",
}
# rewrites.py replaces this operator by ATen's, which has the same derivative.
_KNOWN_FUNCTION = "transformers_grouped_mm_fallback"
_PARTS_MAX = 256  # of a list or dict that are compared
_SETS_REQUIRES_GRAD = (torch.Tensor.requires_grad_, torch.Tensor.requires_grad.__set__)  # type: ignore[attr-defined]
_OWN_CODE = (os.path.dirname(torch.__file__), str(LIBRARY.parent), "<")
_LIBRARIES = (*_OWN_CODE, os.path.dirname(os.__file__))
_CONTAINERS = (list, dict, set, deque)


def place_in_model(frames: list[traceback.FrameSummary]) -> str:
    """Returns " (FILE:LINE)" for the innermost frame outside torch and Tesón, if there is one."""
    theirs = [frame for frame in frames if not frame.filename.startswith(_OWN_CODE)]
    return f" ({theirs[-1].filename}:{theirs[-1].lineno})" if theirs else ""


class Guard(TorchFunctionMode):
    """Watches one forward pass. `check` raises, since a model could swallow an earlier error."""

    def __init__(self, module: torch.nn.Module) -> None:
        super().__init__()
        self.recomputes = False  # the model asks for activation checkpointing
        self._module = module
        self._problems = list(_registered_hooks(module))

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in _GRADIENT_CALLS and not sys._getframe(1).f_code.co_filename.startswith(
            (os.path.join(_OWN_CODE[0], "_"), os.path.join(_OWN_CODE[0], "fx"))
        ):
            self._note(f"forward {_GRADIENT_CALLS[func]}")
        elif func in _SETS_REQUIRES_GRAD and isinstance(args[0], torch.nn.Parameter):
            self._note("forward sets a parameter's requires_grad")
        elif torch.is_inference_mode_enabled():
            self._note("forward uses torch.inference_mode, not torch.no_grad")
        return func(*args, **(kwargs or {}))

    @contextmanager
    def watching(self) -> Iterator[None]:
        # A class method, which is written in Python or in C, depending on torch's release.
        apply = vars(torch.autograd.Function)["apply"]
        enter = torch.autograd.graph.saved_tensors_hooks.__enter__

        def on_apply(function: type, *args: Any, **kwargs: Any) -> Any:
            if function is torch.utils.checkpoint.CheckpointFunction:
                self.recomputes = True
                return args[0](*args[2:])
            return apply.__get__(None, function)(*args, **kwargs)

        def on_enter(hooks: Any) -> None:
            if type(hooks).__module__ == torch.utils.checkpoint.__name__:
                self.recomputes = True
            elif not isinstance(hooks, torch.autograd.graph.save_on_cpu):
                self._note("forward sets hooks on saved tensors")
            enter(hooks)

        def on_function(context: object) -> None:
            name = type(context).__name__.removesuffix("Backward")
            if _KNOWN_FUNCTION not in name:
                self._note(f"the autograd.Function {name} has its own backward")

        before = _python_state(self._module)
        autograd = torch.autograd
        with ExitStack() as patches:
            for owner, name, replacement in (
                (autograd.Function, "apply", classmethod(on_apply)),
                (autograd.function.BackwardCFunction, "__init__", on_function),
                (autograd.graph.saved_tensors_hooks, "__enter__", on_enter),
            ):
                patches.enter_context(mock.patch.object(owner, name, replacement))
            patches.enter_context(ParameterWatch(self._module).watching())
            patches.enter_context(self)
            yield
        after = _python_state(self._module)
        changed = [name for name in {**before, **after} if after.get(name) != before.get(name)]
        self._problems += [f"forward changes {name}, which a graph would not" for name in changed]

    def check(self) -> None:
        if self._problems:
            raise Unsupported(self._problems[0])

    def _note(self, problem: str) -> None:
        self._problems.append(problem + place_in_model(traceback.extract_stack()))


def _registered_hooks(module: torch.nn.Module) -> Iterator[str]:
    hooks = torch.nn.modules.module
    if hooks._global_backward_hooks or hooks._global_backward_pre_hooks:
        yield "all modules have a backward hook"
    for name, part in module.named_modules():
        if part._backward_hooks or part._backward_pre_hooks:
            yield f"{name or 'the module'} has a backward hook"
    for name, parameter in module.named_parameters():
        if parameter._backward_hooks or parameter._post_accumulate_grad_hooks:
            yield f"the parameter {name} has a gradient hook"


def _python_state(module: torch.nn.Module) -> dict[str, object]:
    """Random number generators, and the plain attributes of modules and of the user's files."""
    state: dict[str, object] = {"the state of Python's random": random.getstate()}
    numpy = sys.modules.get("numpy")
    if numpy is not None:
        state["the state of NumPy's random"] = _fingerprint(numpy.random.mtrand._rand)
    namespaces = {
        f"{name}." if name else "": {**part._parameters, **part._buffers, **vars(part)}
        for name, part in module.named_modules()
    }
    for file in {sys.modules.get(type(part).__module__) for part in module.modules()}:
        if file is not None and _is_users(file):
            namespaces[f"{file.__name__}."] = vars(file)
    for prefix, namespace in namespaces.items():
        for name, value in namespace.items():
            if not name.startswith("__") and (found := _fingerprint(value)) is not None:
                state[prefix + name] = found
    for kind in {type(part) for part in module.modules()}:
        state[f"the state of the class {kind.__name__}"] = _fingerprint(kind)
    return state


def _is_users(file: object) -> bool:
    return "site-packages" not in (getattr(file, "__file__", None) or "site-packages")


def _contents(value: object) -> object:
    """What an object, a class or a function of the user's keeps; anything else as it is."""
    if isinstance(value, count):
        return repr(value)
    file = sys.modules.get(getattr(value, "__module__", None) or "")
    is_own = _is_users(file) and not str(getattr(file, "__file__", "")).startswith(_LIBRARIES)
    if isinstance(value, _CONTAINERS) or not (is_own or isinstance(value, SimpleNamespace)):
        return value
    kept = [part for key, part in getattr(value, "__dict__", {}).items() if key[:2] != "__"]
    if isinstance(value, FunctionType):
        for cell in value.__closure__ or ():
            with suppress(ValueError):  # it is empty
                kept.append(cell.cell_contents)
    return kept


def _fingerprint(value: object, depth: int = 2) -> object:
    """Is equal before and after a pass unless it has changed `value`; None for other objects."""
    if not isinstance(value, (torch.Tensor, torch.nn.Module)):
        value = _contents(value)
    if value is None or isinstance(value, (bool, int, float, str)):
        return repr(value)
    if isinstance(value, torch.Tensor):
        return id(value)
    if isinstance(value, random.Random):
        return value.getstate()
    if type(value).__module__.startswith("numpy.random"):
        generator = getattr(value, "bit_generator", getattr(value, "_bit_generator", None))
        return None if generator is None else repr(generator.__getstate__())
    if not isinstance(value, _CONTAINERS):
        return None
    parts = islice(value.values() if isinstance(value, dict) else value, _PARTS_MAX)
    return len(value), depth and [_fingerprint(part, depth - 1) for part in parts]
