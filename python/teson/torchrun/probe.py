"""Reports a fingerprint of each optimizer step. It reads only local shards, so it never starts a
collective, and it leaves nothing on the script's objects, which may be pickled or copied."""

from __future__ import annotations

import ctypes
import functools
import hashlib
import math
import os
import struct
import sys
import time
import weakref
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Callable

from teson.torchrun.link import Link

_TENSORS, _ELEMENTS, _INPUT_ELEMENTS = 8, 32, 256  # the size of a sample
_MISSED_STEPS_MAX = 16  # After so many steps of other optimizers, the script has left this one.
_VERDICT_SECONDS = 600  # Another rank's first step may depend on what follows this one's.


def _leaves(value: Any, depth: int = 4) -> Iterator[Any]:
    if depth > 0 and isinstance(value, Mapping):
        value = [value[key] for key in sorted(value, key=str)]
    if depth > 0 and isinstance(value, (list, tuple)):
        for each in value[:_ELEMENTS]:
            yield from _leaves(each, depth - 1)
    else:
        yield value


def _parameters(optimizer: Any) -> list[Any]:
    return [p for group in optimizer.param_groups for p in group["params"] if p.requires_grad]


class Probe:
    def __init__(self, link: Link) -> None:
        self.link = link
        self.steps = 0  # in this attempt
        self.has_manager = False  # of torchft, which torchtitan imports also if it is off
        self.stage = 0  # calls of a framework's training loop
        self.ignores_writes = False
        self._torch: Any = None
        self._has_failed = False
        self._optimizer: Callable[[], Any] = lambda: None
        self._missed_steps = 0
        self._layout = 0
        self._before: tuple[list[Any], list[Any]] = [], []
        self._inputs: list[Any] = []
        self._random = 0  # before the forward pass
        self._losses: list[Any] | None = None  # None until there is a backward pass
        self._began = time.monotonic()

    def install(self, torch: Any) -> None:
        self._torch = torch
        self.guarded(self._install)

    def guarded(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """An unknown version of a library must cost the check, and not the run."""
        try:
            return function(*arguments)
        except Exception as error:
            if not self._has_failed:
                self.link.send(
                    "warning",
                    text=f"not checked in full: {function.__name__} raised {error!r}",
                )
            self._has_failed = True

    def state(self) -> dict[str, int]:
        weights, moments = self._sample_state(self._optimizer())
        return {"weights": self._digest(weights), "optimizer": self._digest(moments)}

    def on_torchft_commit(self, step: int) -> None:
        self.steps += 1
        self._end_step(torchft_step=step, rate=None)

    def _install(self) -> None:
        torch = self._torch
        module, plain_backward = torch.nn.Module, torch.autograd.backward
        is_compiling = getattr(getattr(torch, "compiler", None), "is_compiling", lambda: False)
        plain_call = module.__call__

        def observe(method: Callable[..., None], *arguments: Any) -> None:
            if not (torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()):
                self.guarded(method, *arguments)

        observe = getattr(torch, "_disable_dynamo", lambda function: function)(observe)

        def swap(old: Any, new: Any) -> bool:
            is_ours: bool = module.__call__ is old  # Tracers patch it too.
            if is_ours:
                module.__call__ = new
            return is_ours

        # It is in place only outside the model, from a step's end to the next backward pass.
        def call(model: Any, /, *args: Any, **keywords: Any) -> Any:
            if is_compiling() or not swap(call, plain_call):
                return plain_call(model, *args, **keywords)
            try:
                if torch.is_grad_enabled():
                    observe(self._on_forward, model, (args, keywords))
                return plain_call(model, *args, **keywords)
            finally:
                if self._losses is None:
                    swap(plain_call, call)

        def on_backward(loss: Any) -> None:
            swap(call, plain_call)
            if self.steps == 0 and self._losses is None and not self._inputs:
                self._began = time.monotonic()  # No forward pass was seen.
            self._losses = (self._losses or [])[-1024:]
            if isinstance(loss, torch.Tensor) and loss.numel() == 1:
                self._losses += self._sample([loss], 1)

        @functools.wraps(plain_backward)
        def backward(tensors: Any, *args: Any, **keywords: Any) -> Any:
            observe(on_backward, tensors)
            return plain_backward(tensors, *args, **keywords)

        def after_step(optimizer: Any) -> None:
            self._after_step(optimizer)
            if self._losses is None:
                swap(plain_call, call)

        hooks = sys.modules["torch.optim.optimizer"]
        torch.autograd.backward = backward
        if self.link.job["options"]["replicas"]:
            hooks.register_optimizer_step_pre_hook(lambda *_: observe(self._require_torchft))
            return
        hooks.register_optimizer_step_pre_hook(lambda each, *_: observe(self._before_step, each))
        hooks.register_optimizer_step_post_hook(lambda each, *_: observe(after_step, each))
        swap(plain_call, call)
        os.register_at_fork(after_in_child=lambda: swap(call, plain_call))  # data loaders

    def _require_torchft(self) -> None:
        if not self.has_manager and self._losses is not None:
            text = "--replicas needs a script that uses torchft; its groups would each train alone"
            self.link.send("refused", text=text)
            self.link.accepted.wait(_VERDICT_SECONDS)

    def _sample(self, values: Iterable[Any], elements: int = _ELEMENTS) -> list[Any]:
        """Copies, one for each device and dtype. They stay there until the step ends."""
        torch = self._torch
        parts: dict[Any, list[Any]] = {}
        for value in values:
            local = getattr(value, "_local_tensor", value)
            if (
                type(local) not in (torch.Tensor, torch.nn.Parameter)
                or local.is_meta
                or local.is_nested
            ):
                continue
            if local.layout == torch.strided and local.numel() and local.untyped_storage().size():
                stride = local.numel() // elements | 1  # odd, so that it leaves the first column
                parts.setdefault((local.device, local.dtype), []).append(
                    local.detach().reshape(-1)[::stride]
                )
        return [torch.cat(each) for each in parts.values()]

    def _sample_state(self, optimizer: Any) -> tuple[list[Any], list[Any]]:
        if optimizer is None:
            return [], []
        every = [p for p in _parameters(optimizer) if p.numel()]
        watched = every[:: len(every) // _TENSORS | 1]
        states = (optimizer.state.get(p, {}) for p in watched)
        return self._sample(watched), self._sample(
            value for state in states for value in state.values()
        )

    def _hash(self, data: bytes) -> int:
        salt = str(self.link.job["rank"]).encode()
        return int.from_bytes(hashlib.blake2b(data, digest_size=5, salt=salt).digest(), "little")

    def _digest(self, sample: list[Any], is_ordered: bool = False) -> int:
        """Loading may reorder a state's tensors, or move its step counter to another device."""
        if not sample:
            return 0
        values = self._torch.cat([part.cpu().real.double() for part in sample])
        bits = values.view(self._torch.int64)
        return self._hash(_bytes(bits if is_ordered else bits.sort().values))

    def _random_state(self) -> int:
        cuda = self._torch.cuda
        return self._hash(_bytes((cuda if cuda.is_initialized() else self._torch).get_rng_state()))

    def _on_forward(self, model: Any, inputs: Any) -> None:
        tensors = [each for each in _leaves(inputs) if isinstance(each, self._torch.Tensor)]
        if any(each.grad_fn for each in tensors) or not any(
            p.requires_grad for p in model.parameters()
        ):
            return
        self._inputs, self._random = self._sample(tensors, _INPUT_ELEMENTS), self._random_state()
        if self.steps == 0:
            self._began = time.monotonic()

    def _before_step(self, optimizer: Any) -> None:
        if self._optimizer() in (None, optimizer):
            self._before = self._sample_state(optimizer)

    def _after_step(self, optimizer: Any) -> None:
        watched = self._optimizer()
        if watched is not None and watched is not optimizer:
            if self.steps == 1 and optimizer.state and optimizer.state is not watched.state:
                self.link.send(
                    "warning",
                    text="optimizers besides the first, and their parameters, are not checked",
                )
            self._missed_steps += self._losses is not None
            if self._missed_steps > _MISSED_STEPS_MAX:
                self._optimizer = lambda: None
            return
        # Loading a distributed checkpoint fakes a step, and DeepSpeed takes one for each group.
        if self._losses is None:
            return
        if watched is None:
            self._optimizer = weakref.ref(optimizer)
            shapes = [tuple(p.shape) for p in _parameters(optimizer)]
            self._layout = self._hash(repr(shapes).encode())
        self.steps, self._missed_steps = self.steps + 1, 0
        rates = [float(group.get("lr") or 0) for group in optimizer.param_groups]
        random = self._random_state()
        self._end_step(
            **self.state(),
            weights_before=self._digest(self._before[0]),
            optimizer_before=self._digest(self._before[1]),
            layout=self._layout,
            inputs=self._digest(self._inputs, is_ordered=True),
            rates=self._hash(struct.pack(f"{len(rates)}f", *rates)),
            random=random if self._inputs and random != self._random else 0,  # if it is used
            rate=rates[0] if math.isfinite(rates[0]) else None,
        )

    def _end_step(self, **fields: Any) -> None:
        losses, self._losses, self._inputs = self._losses, None, []
        loss = sum(map(float, losses)) if losses else math.nan
        fields["loss"] = loss if math.isfinite(loss) else None
        began, self._began = self._began, time.monotonic()
        self.link.send("step", step=self.steps, seconds=self._began - began, **fields)
        if self.steps == 1:  # so that a wrong state never reaches the next save
            self.link.accepted.wait(_VERDICT_SECONDS)


def _bytes(tensor: Any) -> bytes:
    """The script's environment may have no NumPy."""
    return ctypes.string_at(tensor.data_ptr(), tensor.numel() * tensor.element_size())
