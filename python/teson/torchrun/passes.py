"""Watches the forward and backward passes between two updates, for their inputs and losses."""

# This module replaces methods of torch, some of whose functions have no annotations.
# mypy: allow-untyped-calls, disable-error-code="method-assign"
from __future__ import annotations

import contextlib
import functools
import math
import os
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from teson.common.dependency import Original
from teson.torchrun import deadlock, messages, patches, sampling
from teson.torchrun.link import Link
from teson.torchrun.messages import Stuck, Topic
from teson.torchrun.restart.continuation import Continuation

if TYPE_CHECKING:
    from torch import Tensor
    from torch.nn import Module

_INPUT_ELEMENTS = 256
_LOSSES_MAX = 1024
# A gradient scaler finds its scale within 16 skipped steps.
_SKIPPED_STEPS_MAX = 20
_STUCK_SECONDS = 2
_STEADY_UPDATES = 64


def observer(link: Link, function: Callable[..., None]) -> Callable[..., None]:
    """Wraps a hook, so that its errors only warn.

    torch.compile, CUDA graphs, torch.jit.trace and the transforms of torch.func skip the hook.
    """
    import torch

    def observe(*arguments: Any) -> None:
        is_traced = torch._C._is_tracing() or torch._C._are_functorch_transforms_active()
        if not (is_traced or is_capturing()):
            link.guarded(function, *arguments)

    return torch._disable_dynamo(observe) if hasattr(torch, "_disable_dynamo") else observe


def is_capturing() -> bool:
    import torch

    return bool(torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())


@dataclass
class Seen:
    """What the forward and backward passes since the last update have shown."""

    inputs: list[Tensor] = field(default_factory=list)  # samples of the first microbatch
    random: int = 0  # a hash of the random state before that microbatch
    losses: list[Tensor] = field(default_factory=list)
    scale: float = 1  # the factor of a GradScaler
    calls: int = 0  # counts calls of a model in training mode, until the first backward pass
    model_class: type | None = None
    backward_passes: int = 0
    began: float | None = None
    replayed_at: float | None = None  # when a CUDA graph, which may hold whole passes, last ran


class Passes:
    """Hooks `Module.__call__` and `backward`, to sample inputs and losses, and to find hangs.

    `on_model` is called for each outermost training call of a module. The callback returns
    whether it also needs the calls after the backward pass, as for a script without an optimizer.
    """

    def __init__(
        self, link: Link, on_model: Callable[[Module], bool], continuation: Continuation
    ) -> None:
        self.seen = Seen()
        self.has_repeatable_inputs = True
        self._link = link
        self._on_model = on_model
        self._continuation = continuation
        self._watches_all_calls = False
        self._passes_per_update = 0  # the most backward passes that any step has had
        self._calls_per_update = 0  # the most model calls that any step has had
        self._passes_since_update = 0
        self._watch_calls: Callable[[bool], object] = lambda _: None
        self._model_class: type | None = None
        self._steady_updates = 0  # consecutive updates that each followed one call of that class
        self._progress: object = None  # what _find_stuck saw at the last poll
        self._progress_at = 0.0
        self._functions: object = None  # the functions that the training threads were in then
        link.find_stuck = self._find_stuck
        link.awaits_data = deadlock.awaits_data

    def install(self) -> None:
        import torch

        plain_backward = torch.autograd.backward
        on_backward = observer(self._link, self._on_backward)

        @functools.wraps(plain_backward)
        def backward(tensors: Any, *args: Any, **keywords: Any) -> Any:
            on_backward(tensors)
            return plain_backward(tensors, *args, **keywords)

        patches.STEPS.replace("torch.autograd:backward", backward)
        if not self._link.job.options["replicas"]:
            self._hook_calls()
        amp = "torch.amp" if hasattr(torch.amp, "GradScaler") else "torch.cuda.amp"

        @patches.STEPS.wrap(f"{amp}:GradScaler.step")
        def step(plain_step: Original, scaling: Any, *args: Any, **keywords: Any) -> Any:
            if not is_capturing():
                self.seen.scale = scaling.get_scale()
            result = plain_step(scaling, *args, **keywords)
            self.reset()  # The scaler may have skipped the update, and so our hook after it.
            return result

    def end(self) -> None:
        """Ends a step's passes, once their gradients are used or torchft has dropped them."""
        self._passes_per_update = max(self._passes_per_update, self.seen.backward_passes)
        self._calls_per_update = max(self._calls_per_update, self.seen.calls)
        self._passes_since_update = 0
        is_steady = self.seen.model_class is self._model_class and self._calls_per_update == 1
        if not is_steady and self._steady_class():
            self._watch_calls(False)  # The hook goes back to Module.
        self._steady_updates = self._steady_updates + 1 if is_steady else 0
        self._model_class = self.seen.model_class
        self.reset()

    def fingerprint(self) -> messages.Step:
        seen = self.seen
        loss = sum(map(float, seen.losses))
        random = self._random_state()
        return messages.Step(
            inputs=sampling.digest(seen.inputs, self._link.rank, is_ordered=True),
            random=random if seen.inputs and random != seen.random else 0,  # 0: no random draw
            loss=loss if seen.losses and math.isfinite(loss) else None,
            has_diverged=not math.isfinite(loss),
            scale=seen.scale,
            passes=seen.backward_passes,
        )

    def _find_stuck(self, collectives: int) -> Stuck:
        """Tells whether the training thread stands still in a step. The link's thread calls this.

        A rank that compiles, or does other long work in Python, moves between functions, and so is
        not stuck.
        """
        seen = self.seen
        progress = (collectives, seen.began, seen.backward_passes, seen.replayed_at)
        is_in_step = seen.calls or seen.backward_passes or seen.replayed_at
        if progress != self._progress or not is_in_step:
            self._progress = progress
            self._progress_at = time.monotonic()
        if time.monotonic() < self._progress_at + _STUCK_SECONDS or deadlock.awaits_data():
            return Stuck.NO
        frames = sys._current_frames()
        # On an accelerator, autograd runs on threads that Python has not started.
        for thread in threading.enumerate():
            if thread is not threading.main_thread() and type(thread) is not threading._DummyThread:
                frames.pop(thread.ident or 0, None)
        functions = {each.f_code for each in frames.values()}
        if functions != self._functions:
            self._functions = functions
            return Stuck.NO
        is_update_due = seen.backward_passes == self._passes_per_update > 0
        return Stuck.IN_PASS if is_update_due or deadlock.is_in_pass() else Stuck.IN_STEP

    def _expects_further_call(self) -> bool:
        is_only_call = self.seen.calls == self._calls_per_update == 1
        return self._watches_all_calls or not (self.seen.backward_passes or is_only_call)

    def reset(self) -> None:
        self.seen = Seen()
        self._watch_calls(True)

    def _steady_class(self) -> type | None:
        """Returns a class of torch, such as DDP, that can be hooked instead of Module.

        Setting Module.__call__ in every step is slow, since Python updates all subclasses. The
        script's own classes are never hooked, since they may be pickled by value.
        """
        found = self._model_class
        if not found or self._steady_updates < _STEADY_UPDATES or self._watches_all_calls:
            return None
        return found if found.__module__.startswith("torch.") else None

    def _hook_calls(self) -> None:
        """Hooks module calls. The hook removes itself inside the model, so layers pay nothing."""
        import torch

        module = torch.nn.Module
        plain_call = patches.STEPS.original("torch.nn:Module.__call__")
        is_compiling = getattr(getattr(torch, "compiler", None), "is_compiling", lambda: False)
        on_forward = observer(self._link, self._on_forward)

        hooked: Any = module

        def watch(is_on: bool) -> bool:
            """Sets or removes the hook, but never a tracer's patch or a class's own method."""
            nonlocal hooked
            if (hooked.__call__ is call) == is_on:
                return False
            if is_on and module.__call__ is plain_call:
                hooked = self._steady_class() or module
                if hooked.__call__ is not plain_call or "__call__" in vars(hooked):
                    hooked = module
                hooked.__call__ = call
            elif not is_on and hooked is module:
                module.__call__ = plain_call
            elif not is_on:
                with contextlib.suppress(AttributeError):  # Another thread has done it.
                    del hooked.__call__
            return True

        def call(model: Module, /, *args: Any, **keywords: Any) -> Any:
            if is_compiling() or not watch(False):
                return plain_call(model, *args, **keywords)
            try:
                if torch.is_grad_enabled():
                    on_forward(model, (args, keywords))
                inner = plain_call if hooked is module else module.__call__
                return inner(model, *args, **keywords)
            finally:
                if self._expects_further_call():
                    watch(True)

        self._watch_calls = watch
        watch(True)
        os.register_at_fork(after_in_child=lambda: watch(False))  # data loaders

    def _on_forward(self, model: Module, inputs: object) -> None:
        import torch

        if torch._C._current_graph_task_id() >= 0:  # A backward pass recomputes its activations.
            if not self.seen.backward_passes:
                self._on_backward(None)
            return
        tensors = [each for each in sampling.leaves(inputs) if isinstance(each, torch.Tensor)]
        is_trained = any(each.requires_grad for each in model.parameters())
        if not is_trained or any(each.grad_fn for each in tensors):
            return
        self._watches_all_calls = self._on_model(model)
        self._watch_calls(False)
        if not self.seen.backward_passes:
            self.seen.model_class = type(model)
            self.seen.calls += model.training
            if self.has_repeatable_inputs:
                self.seen.inputs = sampling.sample(tensors, _INPUT_ELEMENTS)
            digest = functools.partial(sampling.digest, self.seen.inputs)
            self._link.guarded(self._continuation.on_model, digest)
            self.seen.random = self._random_state()
            self.seen.began = time.monotonic()

    def _on_backward(self, loss: object) -> None:
        import torch

        self._watch_calls(self._watches_all_calls)
        seen = self.seen
        seen.began = seen.began or time.monotonic()
        seen.backward_passes += 1
        if isinstance(loss, torch.Tensor) and loss.numel() == 1:
            seen.losses = seen.losses[-_LOSSES_MAX:] + sampling.sample([loss], 1)
        self._passes_since_update += 1
        if self._passes_since_update == _SKIPPED_STEPS_MAX * self._passes_per_update:
            self._link.warn(
                Topic.AS_UNDER_TORCHRUN,
                f"the backward passes of {_SKIPPED_STEPS_MAX} steps led to no update. If a "
                "gradient scaler keeps skipping them, the loss or the gradient is not finite",
            )

    def _random_state(self) -> int:
        import torch

        state = (torch.cuda if torch.cuda.is_initialized() else torch).get_rng_state()
        return sampling.hash_of(sampling.bytes_of(state), self._link.rank)
