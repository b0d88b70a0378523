"""Compares an exported model's loss and gradients on one batch with those of eager PyTorch.

`teson-worker check-exported` computes the compiled half; apps/worker/check_exported.h has the
protocol. The eager half runs as the hooks route would: fp32 weights, under autocast for bf16.
"""

from __future__ import annotations

import math
import pathlib
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import IO, Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from teson.common.mapped_file import bytes_of
from teson.common.problems import InputError, abridged, words_of
from teson.common.settings import Settings
from teson.training.models.mutation import ParameterWatch, buffers_of
from teson.training.models.task import Task, has_corpus
from teson.training.models.user_code import seed_all

from .batch_layout import map_tensors, offsets_of, pack, signature, tensors_of
from .flops import count_flops
from .program import Unsupported, Value
from .state import State

_DOES_NOT_COMPILE = 3
# By compute dtype: the relative error that passes at once, and a disturbance of the weights that is
# a little larger than rounding.
_TOLERANCE = {torch.float32: 1e-4, torch.bfloat16: 3e-2}
_DISTURBANCE = {torch.float32: 1e-5, torch.bfloat16: 2**-8}
_SENSITIVITIES_MAX = 4
_SHARDED_BYTES_MAX = 1e9
_CPU_SECONDS_MAX = 60


@dataclass
class _Pass:
    count: float
    results: list[torch.Tensor]  # the loss, then each gradient or change of an averaged buffer


def obstacle(calls: list[Value], state: State, settings: Settings, memory: int) -> str:
    """Why a comparison of this program is too much for this process, if it is."""
    likes = (call.like for call in calls if call.op != "parameter")
    storages = {x.untyped_storage(): x.element_size() for x in likes if isinstance(x, torch.Tensor)}
    elements = sum(storage.nbytes() // size for storage, size in storages.items())
    copies = (
        entry.tensor.numel() * (1 if entry.kind == "frozen" else 3) for entry in state.entries
    )
    needed, allowed = 4 * (2 * elements + sum(copies)), memory / 2
    is_for_gpus = settings["train.device"] == "cuda"
    if not is_for_gpus:
        is_sharded = settings["cluster.shards"] > 1 and settings["cluster.share"] == "weights"
        default = _SHARDED_BYTES_MAX if is_sharded else allowed
        allowed = min(allowed, settings["train.memory_budget"] or default)
    if needed > allowed:
        return f"that needs {needed / 1e9:.2g} GB in one process, which has {allowed / 1e9:.2g} GB"
    flops = sum(count_flops(calls))
    if is_for_gpus and flops > 1e10 and flops / _cpu_flops(state.dtype) > _CPU_SECONDS_MAX:
        return f"a pass takes more than {_CPU_SECONDS_MAX} s on this host's CPUs"
    return ""


def _cpu_flops(dtype: torch.dtype) -> float:
    square, seconds = torch.ones(1024, 1024, dtype=dtype), []
    for _ in range(2):
        began = time.monotonic()
        torch.mm(square, square)
        seconds.append(time.monotonic() - began)
    return 2 * 1024**3 / min(seconds)


class Worker:
    """`teson-worker check-exported`, which compiles while the caller goes on."""

    def __init__(self, process: subprocess.Popen[bytes], errors: IO[bytes], splits: bool) -> None:
        self._process, self._errors, self._splits = process, errors, splits

    def send(self, tensors: Sequence[torch.Tensor]) -> None:
        pipe: Any = self._process.stdin
        with suppress(BrokenPipeError), pipe:
            pipe.writelines(map(bytes_of, tensors))

    def receive(self, count: int, dtype: torch.dtype) -> torch.Tensor:
        output: Any = self._process.stdout
        tensor = torch.empty(count, dtype=dtype)
        if output.readinto(bytes_of(tensor)) != tensor.nbytes:
            self.finish()
            raise Unsupported("the compiled pass gives too few numbers")
        return tensor

    def finish(self, only_compiles: bool = False) -> None:
        pipe: Any = self._process.stdin
        pipe.close()
        status = self._process.wait()
        if status == 0 or (only_compiles and status == 1):
            return
        self._errors.seek(0)
        said = self._errors.read().decode(errors="replace").rpartition("teson: ")[2].strip()
        if status == _DOES_NOT_COMPILE:
            raise InputError(said) if self._splits else Unsupported(said)
        cause = said if status == 1 else f"teson-worker ends with status {status} {abridged(said)}"
        raise Unsupported(f"the compiled pass fails: {cause.strip()}")


@contextmanager
def start_worker(check: dict[str, Any], *folders: pathlib.Path) -> Iterator[Worker]:
    command, pipe = [*check["command"], *folders], subprocess.PIPE
    with tempfile.TemporaryFile() as errors:
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=errors) as process:
            try:
                yield Worker(process, errors, check["splits"])
            finally:
                process.kill()


class _AccurateSoftmax(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """libtorch's log-softmax on CPUs loses the small terms of a large vocabulary, which can move a
    pretrained model's gradients by 0.3 %. Its `sum` adds pairwise."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if func is torch.ops.aten._log_softmax.default and result.dtype == torch.float32:
            result -= result.exp().sum(args[1], keepdim=True).log()
        return result


class Comparison:
    """It gives the module real weights, so nothing can be exported afterwards."""

    def __init__(self, task: Task, state: State, settings: Settings) -> None:
        self._task, self._state, self._from_corpus = task, state, has_corpus(settings)
        self._compared = [entry for entry in state.entries if entry.kind != "frozen"]
        self._averages = [
            b for b in buffers_of(task.module) if state.index_of(b.tensor) is not None
        ]
        # Behind a parameter that starts as zeros, such as LoRA's B, all gradients would be zero.
        self._replaced: dict[int, torch.Tensor] = {}
        generator = torch.Generator().manual_seed(0)
        for index, entry in enumerate(state.entries):
            if entry.kind == "trained" and not state.values(entry).any():
                self._replaced[index] = torch.rand(entry.initial.shape, generator=generator) / 50

    def run(self, worker: Worker, batches: Sequence[Any]) -> bool:
        """Uses the first batch that has targets, and says whether any has. Raises Unsupported."""
        try:
            passes = ((batch, self._eager(batch)) for batch in batches)
            batch, eager = next(((b, found) for b, found in passes if found.count), (None, None))
        except Unsupported:
            worker.finish(only_compiles=True)
            raise
        if eager is None:
            worker.finish(only_compiles=True)
            return False
        worker.send(self._input_of(batch))
        loss, count = worker.receive(2, torch.float64)
        if not math.isclose(count, eager.count, rel_tol=_TOLERANCE[self._state.dtype]):
            raise Unsupported(f"it counts {count:g} targets when compiled, not {eager.count:g}")
        errors = [_distance(loss, eager.results[0])]
        for expected in eager.results[1:]:
            errors.append(_distance(worker.receive(expected.numel(), torch.float32), expected))
        worker.finish()
        self._judge(batch, eager, errors)
        return True

    def _judge(self, batch: Any, eager: _Pass, errors: list[float]) -> None:
        sizes = [_distance(torch.zeros(()), result.nan_to_num(0, 0, 0)) for result in eager.results]
        kinds = ["loss", *(entry.kind for entry in self._compared)]
        # Some gradients are nothing but rounding errors, such as that of a bias before a norm.
        floor = math.hypot(*(s for s, kind in zip(sizes, kinds) if kind == "trained")) / 100
        scales = [size + floor * (kind == "trained") for size, kind in zip(sizes, kinds)]
        limits = plain = [_TOLERANCE[self._state.dtype] * scale for scale in scales]
        # Rounding can flip a near tie in a router or a ReLU, or be amplified. Then eager PyTorch
        # differs as much from itself, with its weights moved one way or the opposite way. A graph
        # whose log-softmax is not fused has the error of libtorch's.
        for sign, factor in ((0, 1), (1, _SENSITIVITIES_MAX), (-1, _SENSITIVITIES_MAX)):
            if all(error <= limit for error, limit in zip(errors, limits)):
                return
            other = self._eager(batch, sign, corrects_softmax=sign != 0)
            moved = map(_distance, other.results, eager.results)
            limits = [
                max(limit, base + factor * by) if by < math.inf else limit
                for limit, base, by in zip(limits, plain, moved)
            ]
        names = [
            f"{'gradient' if entry.kind == 'trained' else 'update'} of {entry.name}"
            for entry in self._compared
        ]
        for name, error, limit, size in zip(["loss", *names], errors, limits, sizes):
            if error > limit:
                amount = f" by {100 * error / size:.2g} %" if size and error < math.inf else ""
                raise Unsupported(f"the compiled {name} differs from eager PyTorch's{amount}")

    def _input_of(self, batch: Any) -> list[torch.Tensor]:
        if not self._from_corpus:
            words = torch.zeros(offsets_of(tensors_of(batch))[-1] // 8, dtype=torch.int64)
            pack(batch, signature(batch), words.data_ptr())
            batch = words
        parts = [torch.tensor([batch.dim(), *batch.shape]), batch.contiguous()]
        for index, values in self._replaced.items():
            parts += [torch.tensor([index, values.numel()]), values]
        return parts

    def _eager(self, batch: Any, sign: int = 0, corrects_softmax: bool = True) -> _Pass:
        state = self._state
        generator = torch.Generator().manual_seed(1)
        for index, entry in enumerate(state.entries):
            values = self._replaced[index] if index in self._replaced else state.values(entry)
            if sign and entry.tensor.is_floating_point():
                noise = torch.randn(values.shape, generator=generator)
                values = values * (1 + sign * _DISTURBANCE[state.dtype] * noise)
            dtype = torch.float32 if entry.tensor.is_floating_point() else entry.tensor.dtype
            entry.tensor.data = values.to(dtype, copy=entry.kind == "averaged")
            entry.tensor.grad = None
        before = {id(buffer.tensor): buffer.tensor.clone() for buffer in self._averages}
        try:
            with _AccurateSoftmax() if corrects_softmax else nullcontext():  # type: ignore[no-untyped-call]
                loss, count = self._forward_and_backward(map_tensors(batch, torch.clone))
        except (InputError, MemoryError):
            raise
        except Exception as error:
            raise Unsupported(f"an eager pass to compare with fails: {words_of(error)}") from error
        changes = {id(b.tensor): b.now().detach() - before[id(b.tensor)] for b in self._averages}
        found = [changes.get(id(entry.tensor), entry.tensor.grad) for entry in self._compared]
        results = [loss.detach()]
        for entry, result in zip(self._compared, found):
            results.append(
                torch.zeros(entry.initial.shape) if result is None else result.to_dense()
            )
        for buffer in self._averages:
            buffer.set(before[id(buffer.tensor)])
        for entry in state.entries:  # the compiled pass needs their memory
            entry.tensor.data = torch.empty(0, dtype=entry.tensor.dtype)
        return _Pass(float(count), results)

    def _forward_and_backward(self, batch: Any) -> tuple[torch.Tensor, torch.Tensor]:
        is_bf16 = self._state.dtype == torch.bfloat16
        seed_all(0)
        watch = ParameterWatch(self._task.module, samples=True)
        with watch.watching():
            with torch.autocast("cpu", torch.bfloat16, enabled=is_bf16, cache_enabled=False):
                loss, count = self._task(batch)
            loss.backward()
        return loss, count


def _distance(found: torch.Tensor, expected: torch.Tensor) -> float:
    """A step whose gradient is not finite is skipped, whichever elements those are."""
    finite = [bool(x.isfinite().all()) for x in (found, expected)]
    if not all(finite):
        return math.inf if any(finite) else 0
    return float((found.flatten() - expected.flatten()).norm(dtype=torch.float64))
