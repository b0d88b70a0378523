"""Finds out by trial whether restarting `position_ids` keeps a model's documents apart.

A packed row must give the outputs that its documents give alone. The weights are random stand-ins,
so the model need not fit in memory, and a path whose weights start at 0 shows too. The caller is
controller::choose_packing, in a process of its own, since the trial ruins the module.
"""

from __future__ import annotations

import io
import math
import random
import re
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from teson.common.problems import InputError, abridged
from teson.common.settings import TRANSFORMERS_MODULE, Settings
from teson.training.hf import add_lora
from teson.training.models import calling
from teson.training.models.deferred import InitialValues, build_deferred
from teson.training.models.lazy import initialize_lazy
from teson.training.models.task import Task, build_module
from teson.training.models.user_code import import_all, users_errors

aten = torch.ops.aten
_WIDTH_MAX = 160
_DENSE_ELEMENTS_MAX = 1 << 16
_FOLDED = 8
_TRIES = 3  # rounding may send a token to another expert, but a leak shows every time
# The place of a product's left operand, which the weight follows.
_PRODUCTS = {aten.mm: 0, aten.bmm: 0, aten.addmm: 1, aten._grouped_mm: 0}
_SPANS = re.compile("window|chunk|floor|index.*(topk|budget)")


def _stand_in(shape: torch.Size) -> torch.Tensor:
    """A large one is a Hankel matrix, whose rows overlap in memory."""
    if len(shape) < 2:
        return 0.5 + torch.rand(shape)
    scale = math.sqrt(max(shape[-1], 1))
    if shape.numel() <= _DENSE_ELEMENTS_MAX:
        return torch.randn(shape) / scale
    return (torch.randn(sum(shape)) / scale).as_strided(shape, [1] * len(shape))


def _is_hankel(x: object) -> bool:
    return isinstance(x, torch.Tensor) and x.stride()[-2:] == (1, 1) and min(x.shape[-2:]) > 1


class _CheapProducts(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Multiplies by a large stand-in as if its rows repeated, which every input still reaches."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        at = _PRODUCTS.get(func.overloadpacket)
        if at is not None and _is_hankel(args[at + 1]) and args[at].size(-1) % _FOLDED == 0:
            folded = args[at].unflatten(-1, (-1, _FOLDED)).sum(-2)
            args = (
                *args[:at],
                folded,
                args[at + 1][..., :_FOLDED, :].contiguous(),
                *args[at + 2 :],
            )
        elif func is aten.embedding.default and _is_hankel(args[0]):
            return args[0][args[1]]  # the operator would copy the whole table first
        elif func is aten.view.default and _is_hankel(args[0]):
            args = (args[0].contiguous(), *args[1:])
        return func(*args, **(kwargs or {}))


def _replace_weights(module: torch.nn.Module, initial: InitialValues) -> None:
    for parameter in module.parameters():
        is_float = parameter.is_floating_point()
        parameter.data = _stand_in(parameter.shape) if is_float else initial.values(parameter)
    for buffer in module.buffers():
        buffer.data = buffer.float() if buffer.is_floating_point() else buffer


def _shorten_spans(module: torch.nn.Module, width: int, length: int) -> None:
    """Windows and chunks that the job's rows exceed must also be exceeded by the trial's."""
    models = calling.transformers_models(module)
    parts = [part for model in models for part in (model.config, *model.modules())]
    for part in parts:
        for name, value in vars(part).items():
            if type(value) is int and width // 2 < value < length and _SPANS.search(name):
                vars(part)[name] = width // 4


@dataclass(frozen=True)
class _Outputs:
    loss: torch.Tensor
    logits: torch.Tensor | None  # of each token, if the module returns them


class _Trial:
    def __init__(self, settings: Settings, tokens: list[int], padding: int) -> None:
        import_all(settings)
        module, initial = build_deferred(
            lambda: build_module({**settings, "describe": True}, add_lora)
        )
        self.task = Task(module, settings).eval()
        initialize_lazy(self.task, settings)
        self._tokens, self._padding = [max(token, ~token) for token in tokens], padding
        self._length = settings["batch.sequence_length"]
        self._width = min(self._length, _WIDTH_MAX)
        self._draw = random.Random(0)
        _replace_weights(module, initial)

    def keeps_documents_apart(self) -> bool:
        _shorten_spans(self.task.module, self._width, self._length)
        # Odd lengths, so that boundaries do not fall on those of chunks.
        lengths = [self._width // 5 | 1, self._width // 2 | 1, self._width // 7 | 1]
        documents = [self._draw.choices(self._tokens, k=length) for length in lengths]
        alone = [self._run([document], self._width) for document in documents]
        return _agree(self._run(documents, self._width), alone)

    def ignores_padding(self) -> bool:
        document = self._draw.choices(self._tokens, k=self._width // 3 + 1)
        return _agree(self._run([document], self._width), [self._run([document], len(document))])

    def run_in_train_mode(self) -> None:
        """Some models ask for further inputs only then."""
        self.task.train()
        try:
            self._run([self._draw.choices(self._tokens, k=self._width)], self._width)
        finally:
            self.task.eval()

    def _run(self, documents: list[list[int]], width: int) -> _Outputs:
        """On a row as data::Sequences makes it."""
        row = [token if i else ~token for tokens in documents for i, token in enumerate(tokens)]
        padding = max(width + 1 - len(row), 1)
        batch = torch.tensor([row + [~self._padding] * padding])
        if len(documents) > 1:
            positions = [i for length in (*map(len, documents), padding) for i in range(length)]
            batch = torch.stack([batch, torch.tensor([positions])])
        outputs: list[Any] = []
        hook = self.task.module.register_forward_hook(lambda *call: outputs.append(call[-1]))
        with hook, torch.no_grad(), _CheapProducts():  # type: ignore[no-untyped-call]
            loss = self.task(batch)[0]
        tensors = [x for x in tree_leaves(outputs) if isinstance(x, torch.Tensor)]
        logits = (x for x in tensors if x.dim() == 3 and x.shape[:2] == (1, batch.size(-1) - 1))
        return _Outputs(loss, next((x[0, : len(row)].float() for x in logits), None))


def _agree(row: _Outputs, parts: list[_Outputs]) -> bool:
    logits = [part.logits for part in parts if part.logits is not None]
    if row.logits is None or len(logits) < len(parts):
        difference, bound = row.loss - sum(part.loss for part in parts), 1e-5 * row.loss.abs()
    else:
        expected = torch.cat(logits)
        # Some heads rule tokens out with the lowest float.
        usable = expected[0].abs() < 1e30
        difference = (row.logits - expected)[:, usable]
        bound = 1e-3 * (expected - expected.mean(0))[:, usable].abs().mean()
    if not difference.isfinite().all():
        raise ArithmeticError("random weights give no finite output")
    return bool(difference.abs().max() <= bound)


def _check_causal(trial: _Trial, name: str) -> None:
    """Rows are padded even if nothing is packed."""
    kind = type(trial.task.module).__name__
    remedy = "name a causal language model, or pass your own batches as data.dataset"
    try:
        if any(trial.ignores_padding() for _ in range(_TRIES)):
            trial.run_in_train_mode()
            return
    except (TypeError, ValueError) as error:
        problem = f"cannot run on tokens alone ({abridged(error)})"
    except Exception:  # perhaps only with stand-ins
        return
    else:
        problem = "gives a token other outputs when padding follows it"
    raise InputError(f"'{name}' is a {kind}, which {problem}; {remedy}")


def try_packing(request: dict[str, Any]) -> dict[str, Any]:
    """The answer's "problem" completes "no packing, because …", and is empty if there is none."""
    # What the model prints is shown when it is built for training.
    with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()), users_errors():
        settings = request["settings"]
        return _verdict(_Trial(settings, request["tokens"], request["padding"]), settings)


def _verdict(trial: _Trial, settings: Settings) -> dict[str, Any]:
    if settings["model.module"] == TRANSFORMERS_MODULE:
        _check_causal(trial, settings["train.init_from"])
    kind = type(trial.task.module).__name__
    if not trial.task.takes_positions:
        return {"problem": f"{kind} takes no position_ids", "is_certain": True}
    try:
        if any(trial.keeps_documents_apart() for _ in range(_TRIES)):
            return {"problem": "", "is_certain": True}
    except Exception as error:
        problem = f"a trial of {kind} on a packed row fails ({abridged(error)})"
        return {"problem": problem, "is_certain": False}
    return {
        "problem": f"{kind} gives it other outputs in a packed row than alone",
        "is_certain": True,
    }
