"""Checks on a real call that a block can be split in a given way.

The split must give the whole block's output and gradients. That is not enough, since rounding hides
a weak dependence between tokens, and the data may not provoke one. So two *probes* come first, in
which attention and any mixer have stand-ins that work token by token:

- All tokens are equal, and so must be their results, which an expert's capacity would prevent. The
  output's gradient is zero, and so must be all others, which an attached loss would prevent.
- One of this rank's tokens is NaN, which must not spread.

The probes have different tokens, so a side effect that depends on the tokens differs between them.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import _disable_current_modes

from teson.launch import Refusal
from teson.launch.compat import SPLIT_TORCH, Original
from teson.launch.runtime import notes, process, randomness
from teson.launch.state.census import runs_in_threads
from teson.launch.state.values import leaves_of
from teson.notices import NotChecked

from . import attention, group
from .block_call import BlockCall
from .split_tensor import TOKENS, gathered, own_tokens
from .traces import SMALL, Traces, on_copies

# These arguments describe the packing of the whole sequence.
_PACKING = "cu_seq_lens_q", "cu_seq_lens_k", "max_length_q", "max_length_k", "seq_idx"
_READS_VALUES = "item tolist nonzero unique __bool__ __int__ __index__ __float__".split()
_ERRORS = RuntimeError, ValueError, TypeError, LookupError, AttributeError, AssertionError
NOT_FINITE = "its output is not finite"
_NO_ROOM = "it runs out of memory on all tokens"
ELSEWHERE = "its check fails on another worker's tokens"
_RUNNING = "its trial is running"
_VERDICTS = "", _RUNNING, ELSEWHERE, NOT_FINITE, _NO_ROOM  # The last one that any rank has counts.
_GRADIENT_TOLERANCE = 5  # times that of the output


def obstacle_of(call: BlockCall, forward: Original) -> str:
    """Returns why the block cannot be split as `call` says, or "". Fills in `call.carried`.

    All ranks of the group must call it. It leaves no trace in the script's state."""
    length = call.hidden.size(TOKENS)
    with torch.no_grad():
        hidden = group.current.all_gather(own_tokens(call.hidden), length)
    with on_copies(call.block) as parameters, closing(Traces(call)) as traces:
        sample = copy.copy(call)
        sample.hidden = hidden
        while (obstacle := _Check(sample, forward, parameters, traces).run()) == _NO_ROOM:
            sample = _first_half(sample)
    if not obstacle and sample.hidden is not hidden:
        text = f"a whole block does not fit, so {group.current.option} checks shorter sequences"
        notes.agree(text, lambda: process.worker().warn(NotChecked(text)))
    return obstacle


def _first_half(call: BlockCall) -> BlockCall:
    length = call.hidden.size(TOKENS)
    if length < 2 * group.current.size:
        raise torch.OutOfMemoryError(f"{type(call.block).__name__} does not fit with any length")
    half = _mapped(call, lambda tensor, dim: tensor.narrow(dim, 0, length // 2))
    for name, value in half.arguments.items():
        if name.endswith("mask") and isinstance(value, Tensor) and value.ndim == 4:
            half.arguments[name] = value[..., : length // 2, : length // 2]
        elif name.endswith("mask") or name in _PACKING:
            half.arguments[name] = None
    return half


def _mapped(call: BlockCall, function: Callable[[Tensor, int], Tensor]) -> BlockCall:
    """Returns a call with `function` applied to all inputs that go by token."""
    result = copy.copy(call)
    result.arguments = call.map_all_tokens(function)
    result.hidden = function(call.hidden, TOKENS)
    return result


def _first(output: Any) -> Tensor:
    return output if isinstance(output, Tensor) else output[0]


def _errors(found: Tensor, expected: Tensor) -> Tensor:
    """Returns the relative error of each token."""
    errors: Tensor = (found - expected).detach().flatten(TOKENS + 1).float().norm(dim=-1)
    sizes: Tensor = expected.detach().flatten(TOKENS + 1).float().norm(dim=-1)
    return errors / sizes.clamp(min=1e-30)


def _worst_of(own: str) -> str:
    """Returns the verdict of all ranks together. Ranks at different places have failed."""
    code = torch.tensor([[_VERDICTS.index(own)]], device="cpu")
    codes = set(group.current.all_gather(code, group.current.size)[0].tolist())
    if len(codes) > 1:
        codes.add(_VERDICTS.index(ELSEWHERE))
    return _VERDICTS[int(max(codes))]


class _Abandoned(Exception):
    """Its text is the verdict of the ranks whose trial has ended early."""


class _Check:
    """The trials of one call. Each returns an obstacle, or ""."""

    def __init__(
        self, call: BlockCall, forward: Original, parameters: list[Tensor], traces: Traces
    ) -> None:
        self._call = call
        self._forward = forward
        self._parameters = parameters
        self._traces = traces
        hidden = call.hidden
        is_exact = hidden.itemsize >= 4 and not torch.is_autocast_enabled(hidden.device.type)
        self._tolerance = 0.03 if not is_exact else 1e-4 if hidden.is_cpu else 2e-3  # for TF32
        self._reads = _Reads()
        self._effects: list[tuple[str, int]] = []  # of the running probe, outside its mixer
        self._noted: dict[str, int] = {}  # the changes when it began, or last left its mixer

    def run(self) -> str:
        """Returns the first obstacle that any rank finds."""
        trials = self._threads, self._equal_tokens, self._one_nan
        for trial in (*trials, self._split_forward, self._whole, self._split_backward):
            try:
                obstacle = self._hold(trial)
            except _Abandoned as verdict:
                return str(verdict)
            if trial == self._equal_tokens and not obstacle:
                self._traces.expect_nothing_kept()
            own = obstacle if obstacle in _VERDICTS else ELSEWHERE
            if worst := _worst_of(own):
                return obstacle if obstacle and own == worst else worst
        return ""

    def _hold(self, trial: Callable[[], str]) -> str:
        randomness.seed("the check of a split")  # The ranks have drawn different amounts.
        group.current.before_transfer = self._expect_all_ranks
        try:
            return trial()
        except torch.OutOfMemoryError:
            return _NO_ROOM
        except Refusal:
            raise
        except _ERRORS as error:
            first_line = str(error).partition("\n")[0]
            return f"it fails on a part of the tokens ({first_line})"
        finally:
            group.current.before_transfer = None
            if trial != self._threads:
                self._traces.undo()
            for parameter in self._parameters:
                parameter.grad = None

    def _expect_all_ranks(self) -> None:
        """A trial may have ended on another rank, whose verdict then comes instead of tensors."""
        has_read = self._reads.has_read
        group.current.before_transfer = None
        if (worst := _worst_of(_RUNNING)) != _RUNNING:
            raise _Abandoned(worst)
        group.current.before_transfer = self._expect_all_ranks
        self._reads.has_read = has_read

    def _threads(self) -> str:
        is_unclear = runs_in_threads() and self._traces.reaches_script()
        return "its side effects cannot be told from another thread's" if is_unclear else ""

    def _equal_tokens(self) -> str:
        def first_token(tensor: Tensor, dim: int) -> Tensor:
            return tensor.narrow(dim, 0, 1).expand_as(tensor)

        call = _mapped(self._call, first_token)
        # The residual must not drown what the block adds to it.
        call.hidden = (SMALL * torch.randn_like(call.hidden[:1, :1])).expand_as(call.hidden)
        call, leaves = self._detached(call)
        with self._probing():
            output = _first(self._run(call, is_split=False))
        self._of_whole = self._effects, self._traces.draws.copy(), _shapes(call.written())
        if not output[:, 0].isfinite().all():
            return NOT_FINITE
        if not _errors(output, output[:, :1]).max() <= self._tolerance:
            return "a token's result depends on its position, or on how many others are like it"
        with self._attending(_own_values):
            self._backward([output], [torch.zeros_like(output)], leaves)
        if any(each.grad is not None and (each.grad.abs() > 0).any() for each in leaves):
            return "it attaches a loss to its output"
        return ""

    def _one_nan(self) -> str:
        call, _ = self._detached(self._call)
        call.hidden = call.hidden.nan_to_num()
        own = group.current.own_part(call.hidden, TOKENS)
        middle = (own.size(TOKENS) - 1) // 2
        own.detach()[:, middle] = torch.nan
        with self._probing(), self._reads:
            output = _first(self._run(call, is_split=True)).detach()
        effects, draws, shapes = self._of_whole
        if self._reads.has_read:  # Ranks on different paths would gather other weights.
            return "its path depends on its tokens, as with experts that run in a loop"
        if changed := set(self._effects) ^ set(effects):
            return f"it changes `{min(changed)[0]}` in a way that depends on its tokens"
        if any(x == y for x, y in zip(draws, self._traces.draws)):
            return "it draws a random number for a whole sequence"
        output[:, middle] = 0
        if output.isnan().any():
            return "it mixes tokens outside the attention functions of transformers"
        for place, own_shapes in _shapes(call.written()).items():
            pairs = zip(own_shapes, shapes.pop(place), strict=True)
            call.carried[place] = [
                _dim_of_tokens(*pair, call.hidden.size(TOKENS)) for pair in pairs
            ]
        return ""

    def _split_forward(self) -> str:
        call, self._leaves = self._detached(self._call)
        with self._attending(_without_dropout), self._traces:
            output = self._run(call, is_split=True)
        hidden = gathered(_first(call.join(output)))
        self._found = [hidden, *_by_token(call, lambda name, key: call.arguments[name][key])]
        return ""

    def _whole(self) -> str:
        call, leaves = self._detached(self._call)
        with self._attending(_without_dropout), self._traces:
            output = _first(self._run(call, is_split=False))
        expected = [output, *_by_token(call, lambda *place: call.written()[place])]
        if not output.isfinite().all():
            return NOT_FINITE
        self._cotangents = []
        for found, right in zip(self._found, expected, strict=True):
            errors = _errors(found, right)
            # Rounding may send a few tokens to other experts, but a wrong split changes most.
            error = float(errors.flatten().sort().values[3 * (errors.numel() - 1) // 4])
            if not error <= self._tolerance:
                return f"splitting changes its output by {100 * error:.2g} %"
            scales = (errors <= self._tolerance) / errors.numel() ** 0.5
            scales = scales.view(*errors.shape, *[1] * (right.ndim - errors.ndim))
            self._cotangents.append(torch.randn_like(right).mul_(scales))
        self._expected = self._gradients(expected, leaves)
        return ""

    def _split_backward(self) -> str:
        found = group.current.sum(self._gradients(self._found, self._leaves)) / group.current.size
        error = float((found - self._expected).norm() / self._expected.norm().clamp(min=1e-30))
        if error <= _GRADIENT_TOLERANCE * self._tolerance or not self._expected.isfinite().all():
            return ""
        return f"splitting changes its gradients by {100 * error:.2g} %"

    def _detached(self, call: BlockCall) -> tuple[BlockCall, list[Tensor]]:
        """Returns the call outside the script's graph, and all tensors that get a gradient."""
        leaves = []

        def detach(tensor: Tensor, _: int) -> Tensor:
            leaf = tensor.detach()
            if torch.is_grad_enabled() and (tensor.requires_grad or tensor is call.hidden):
                leaves.append(leaf.requires_grad_())
            return leaf

        return _mapped(call, detach), leaves + self._parameters

    def _run(self, call: BlockCall, is_split: bool) -> Any:
        hidden, arguments = call.split() if is_split else call.unsplit()
        hidden = hidden.clone(memory_format=torch.contiguous_format)  # The block may write to it.
        self._traces.follow(hidden)
        return call.run(self._forward, hidden, arguments)

    def _backward(self, outputs: list[Tensor], given: list[Tensor], leaves: list[Tensor]) -> None:
        if pairs := {output: x for output, x in zip(outputs, given) if output.requires_grad}:
            with self._traces, torch.autocast(outputs[0].device.type, enabled=False):
                torch.autograd.backward(list(pairs), list(pairs.values()), inputs=leaves)

    def _gradients(self, outputs: list[Tensor], leaves: list[Tensor]) -> Tensor:
        """Returns a short, random projection of all gradients, which is the same in each trial."""
        with self._attending(_without_dropout):
            self._backward(outputs, self._cotangents, leaves)
        generator = torch.Generator().manual_seed(0)
        parts = []
        for leaf in leaves:
            gradient = torch.zeros_like(leaf) if leaf.grad is None else leaf.grad
            rows = gradient.reshape(-1, leaf.size(-1) if leaf.ndim > 1 else 1)
            factors = torch.randn(rows.size(1), generator=generator, device="cpu")
            parts.append((rows * factors.to(rows.device)).sum(1, dtype=torch.float32))
        return torch.cat([self._call.hidden.new_zeros(1, dtype=torch.float32), *parts])

    @contextmanager
    def _attending(self, function: Original | None) -> Iterator[None]:
        outer = attention.stand_in
        attention.stand_in = function
        try:
            yield
        finally:
            attention.stand_in = outer

    @contextmanager
    def _probing(self) -> Iterator[None]:
        self._effects = []
        with ExitStack() as stack:
            stack.enter_context(self._attending(_own_values))
            if (mixer := self._call.mixer) is not None:
                stand_in = self._stand_in_for(mixer)
                stack.enter_context(SPLIT_TORCH.overriding(mixer, forward=stand_in))
            self._noted = self._traces.changes()
            with self._traces:
                yield
            self._note_effects()

    def _note_effects(self) -> None:
        self._effects += sorted(self._traces.changes().items() - self._noted.items())

    def _stand_in_for(self, mixer: torch.nn.Module) -> Original:
        """Returns a `forward` that gives each token the first one's result, or its own NaN."""
        forward = mixer.forward

        def run(*arguments: Any, **keywords: Any) -> Any:
            call = BlockCall(mixer, arguments, keywords)
            has_read = self._reads.has_read
            draws = self._traces.draws.copy()
            self._note_effects()
            with self._attending(_without_dropout):
                output = call.run(forward, call.hidden.nan_to_num(), call.arguments)
            self._noted = self._traces.changes()
            self._traces.draws = draws
            self._reads.has_read = has_read
            first = _first(output)[:, :1].detach()
            own = first + 0 * call.hidden.sum(-1, keepdim=True).to(first.dtype)
            return own if isinstance(output, Tensor) else type(output)((own, *output[1:]))

        return run


class _Reads(TorchFunctionMode):
    """Notes whether Python code reads a tensor's values."""

    has_read = False

    def __torch_function__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.has_read |= getattr(func, "__name__", "") in _READS_VALUES
        self.has_read |= func is torch.where and len(args) == 1
        return func(*args, **(kwargs or {}))


def _own_values(_: Original, __: object, *inputs: Tensor, **___: object) -> tuple[Tensor, None]:
    """Stands in for attention."""
    query, key, value = inputs[:3]
    mixed = sum(each.mean((1, 3), keepdim=True) for each in (query, key, value))
    shape = *query.shape[:3], value.size(3)
    return mixed.to(value.dtype).expand(shape).transpose(1, 2).contiguous(), None  # type: ignore[union-attr]


def _without_dropout(function: Original, *arguments: object, **keywords: object) -> Any:
    """Runs attention outside the Traces, under which FlexAttention would not be compiled."""
    if "dropout" in keywords:
        keywords["dropout"] = 0.0
    with _disable_current_modes():
        return function(*arguments, **keywords)


def _by_token(call: BlockCall, entry_at: Callable[[str, object], object]) -> Iterator[Tensor]:
    """Yields the tensors that the block has written to its arguments, shaped like its output."""
    for place in call.written():
        for tensor, dim in zip(leaves_of(entry_at(*place)), call.carried[place], strict=True):
            yield tensor.movedim(dim, 0).reshape(1, tensor.size(dim), -1)


def _shapes(entries: dict[Any, object]) -> dict[Any, list[torch.Size]]:
    if not all(map(leaves_of, entries.values())):
        raise ValueError("it writes a number to an argument")
    return {place: [each.shape for each in leaves_of(entry)] for place, entry in entries.items()}


def _dim_of_tokens(own: torch.Size, whole: torch.Size, length: int) -> int:
    dims = [dim for dim, sizes in enumerate(zip(own, whole, strict=True)) if len(set(sizes)) > 1]
    if len(dims) != 1 or whole[dims[0]] != length:
        raise ValueError("what it writes to an argument does not go by token")
    return dims[0]
