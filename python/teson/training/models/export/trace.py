"""Turns a Task into a Program, through torch.export."""

from __future__ import annotations

import logging
import operator
import re
import traceback
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stderr
from dataclasses import dataclass
from io import StringIO
from typing import Any

import torch
from torch.fx import GraphModule, Node
from torch.fx.node import map_arg
from torch.utils._pytree import tree_leaves

from teson.common.problems import abridged
from teson.common.settings import Settings
from teson.training.models.mutation import StateChanged, changed_parameter
from teson.training.models.task import Task, has_corpus

from .attention import CausalAttention
from .batch_layout import map_tensors, offsets_of, tensors_of
from .guard import Guard, place_in_model
from .program import GETITEM, Program, Source, Unsupported, Value
from .rewrites import REWRITES
from .state import State

aten = torch.ops.aten
_DEPENDS_ON_VALUES = "forward depends on the values in a tensor"
# torch's further lines and its plea for a report do not concern a run that goes on with hooks.
_ADVICE = re.compile(
    r"(?is)(\n|[.,]? *(please )?(file|report|open|submit) (an? |this )?(issue|bug)).*"
)
# Of their tensor, these read only the dtype and the device.
_FACTORIES = {
    aten.new_ones.default: aten.ones.default,
    aten.new_zeros.default: aten.zeros.default,
    aten.new_full.default: aten.full.default,
}


@dataclass(frozen=True)
class Trace:
    program: Program
    loss: Value
    count: Value
    recomputes: bool  # the model asked for activation checkpointing, which export drops


class _Flat(torch.nn.Module):
    """Takes the tensors of a batch as arguments."""

    def __init__(self, task: Task, batch: Any, dtype: torch.dtype, guard: Guard) -> None:
        super().__init__()
        self.task = task

        def run(tensors: Sequence[torch.Tensor]) -> Any:
            remaining = iter(tensors)
            rebuilt = map_tensors(batch, lambda _: next(remaining))
            with guard.watching():
                return task(rebuilt if dtype == torch.float32 else _cast_inputs(rebuilt, dtype))

        self._run = run

    def forward(self, *tensors: torch.Tensor) -> Any:
        return self._run(tensors)


def _cast_inputs(batch: Any, dtype: torch.dtype) -> Any:
    """As FSDP's mixed precision does. Targets keep their precision."""

    def cast(part: Any) -> Any:
        return map_tensors(part, lambda x: x.to(dtype) if x.dtype == torch.float32 else x)

    if isinstance(batch, Mapping):
        return {key: part if "label" in str(key) else cast(part) for key, part in batch.items()}
    if isinstance(batch, (tuple, list)) and len(batch) > 1:
        return (*map(cast, batch[:-1]), batch[-1])
    return cast(batch)


@contextmanager
def _quiet() -> Iterator[None]:
    """A failed export prints its partial graph, although it only decides the route."""
    logging.disable(logging.CRITICAL)
    try:
        with warnings.catch_warnings(), redirect_stderr(StringIO()):
            warnings.simplefilter("ignore")
            yield
    finally:
        logging.disable(logging.NOTSET)


def _export(flat: _Flat, tensors: list[torch.Tensor], guard: Guard) -> torch.export.ExportedProgram:
    guard.check()
    try:
        # Export takes a tensor that it is given twice for one input.
        with _quiet():
            exported = torch.export.export(flat, tuple(t.clone() for t in tensors), strict=False)
    except StateChanged:
        raise
    except Exception as error:
        guard.check()
        name = type(error).__name__
        place = place_in_model(traceback.extract_tb(error.__traceback__))
        if re.search("DataDependent|DynamicOutputShape", name):
            raise Unsupported(_DEPENDS_ON_VALUES + place) from error
        cause = abridged(_ADVICE.sub("", str(error).strip()))
        raise Unsupported(f"torch.export fails with {name}: {cause}{place}") from error
    guard.check()
    return exported


class _Converter:
    """Copies an FX graph into a program, with its regions inlined and its patterns rewritten."""

    def __init__(self, program: Program, packed: Value | None, settings: Settings) -> None:
        self._program = program
        self._packed = packed
        self._attention = CausalAttention(takes_dropout=settings["train.device"] != "cuda")

    def run(self, module: GraphModule, inputs: Sequence[Any]) -> Any:
        known: dict[Node, Any] = {}
        remaining = iter(inputs)
        for node in module.graph.nodes:
            args, kwargs = map_arg((node.args, node.kwargs), known.__getitem__)
            if node.op == "placeholder":
                known[node] = next(remaining)
            elif node.op == "get_attr":
                known[node] = getattr(module, node.target)
            elif node.op == "output":
                return args[0]
            else:
                known[node] = self._call(node, args, kwargs)
        raise AssertionError("an FX graph ends with its output")

    def _call(self, node: Node, args: Any, kwargs: Any) -> Any:
        op: Any = node.target
        like = node.meta.get("val")
        if op is torch.ops.higher_order.wrap_with_set_grad_enabled:
            outer, self._program.grad = self._program.grad, args[0]
            results = self.run(args[1], args[2:])
            self._program.grad = outer
            return results
        if op is torch.ops.higher_order.wrap_with_autocast:
            if args[2]:
                raise Unsupported('forward enables autocast itself; use train.compute = "bf16"')
            return self.run(args[4], args[5:])
        if op is operator.getitem:
            if not isinstance(args[0], Value):
                return args[0][args[1]]
            return self._program.add(Value(GETITEM, {"of": args[0], "index": args[1]}, like))
        if not isinstance(op, torch._ops.OpOverload):
            is_number = isinstance(like, (torch.SymInt, torch.SymFloat, torch.SymBool))
            problem = _DEPENDS_ON_VALUES if is_number else f"forward calls {op.__name__}"
            return self._program.add(Value(op, {"args": args}, problem=problem + _place(node)))
        names = (argument.name for argument in op._schema.arguments)
        call = Value(op, {**dict(zip(names, args)), **kwargs}, like, problem=_problem(node))
        return self._add(call)

    def _add(self, call: Value) -> Value:
        if call.op in _FACTORIES:
            args = {key: x for key, x in call.args.items() if key != "self"}
            call.op, call.args = _FACTORIES[call.op], {**args, "dtype": call.like.dtype}
        # Nothing is known about the result of a call that has a problem.
        is_known = not any(isinstance(x, Value) and x.problem for x in tree_leaves(call.args))
        for rewrite in (*REWRITES, self._attention) if is_known else ():
            if (replacement := rewrite(self._program, call)) is not None:
                replacement.like = call.like
                return replacement
        self._program.add(call)
        selects = call.is_a(aten.select.int) and call.operand is self._packed
        if selects and (call.args["dim"], call.args["index"]) == (0, 1):
            call.sources = Source.POSITIONS
            self._attention.positions.append(call)
        return call


def _place(node: Node) -> str:
    found = re.findall(r'File "([^"]+)", line (\d+)', node.meta.get("stack_trace") or "")
    return place_in_model([traceback.FrameSummary(file, int(line), "") for file, line in found])


def _problem(node: Node) -> str:
    op: Any = node.target
    results = tree_leaves(node.meta.get("val"))
    sizes = [size for x in results for size in (x.shape if isinstance(x, torch.Tensor) else [x])]
    if any(isinstance(size, (torch.SymInt, torch.SymFloat, torch.SymBool)) for size in sizes):
        return _DEPENDS_ON_VALUES + _place(node)
    return "" if op.namespace == "aten" else f"{op.name()} is no ATen operator{_place(node)}"


def trace(task: Task, state: State, batch: Any, settings: Settings) -> Trace:
    """Exports the task in its present mode. Raises Unsupported."""
    guard = Guard(task.module)
    tensors = tensors_of(batch)
    flat = _Flat(task, batch, state.dtype, guard)
    exported = _export(flat, tensors, guard)
    owned = {
        **exported.constants,
        **dict(flat.named_parameters(remove_duplicate=False)),
        **dict(flat.named_buffers(remove_duplicate=False)),
    }
    program = Program()
    given = iter(zip(tensors, offsets_of(tensors)))
    placeholders = [node for node in exported.graph.nodes if node.op == "placeholder"]
    reader = _StateReader(program, state)
    inputs = []
    for spec, node in zip(exported.graph_signature.input_specs, placeholders):
        if spec.target is not None:
            value = reader.read(owned[spec.target], spec.target)
        else:
            tensor, offset = next(given)
            args = {"dtype": tensor.dtype, "shape": tensor.shape, "offset": offset}
            value = program.add(Value("input", args, sources=Source.BATCH))
        value.like = node.meta.get("val")
        inputs.append(value)
    packed = inputs[-1] if has_corpus(settings) and tensors[0].dim() == 3 else None
    try:
        *_, loss, count = _Converter(program, packed, settings).run(exported.graph_module, inputs)
    except (AttributeError, LookupError, RuntimeError, TypeError) as error:
        raise Unsupported(f"its exported graph cannot be converted: {error!r}") from error
    # On fake tensors, some operators leave the version counter alone.
    for value in inputs:
        if value.op == "parameter" and program.is_written(value):
            raise changed_parameter(state.entries[value.args["index"]].name)
    # The trailing calls make each the last of its list, after all writes.
    count = program.call(aten.sum.default, count)
    if count.sources & ~(Source.BATCH | Source.POSITIONS):
        raise Unsupported("the loss's count depends on more than the batch")
    loss = program.call(aten.reshape.default, program.call(aten.to.dtype, loss, torch.float32), [])
    if task.module.training:
        loss = reader.add_changes(loss)
    return Trace(program, program.call(aten.alias.default, loss), count, guard.recomputes)


class _StateReader:
    """Makes the values for a module's parameters, buffers and other tensors."""

    def __init__(self, program: Program, state: State) -> None:
        self._program, self._state = program, state
        self._values: dict[int, Value] = {}
        self._averages: list[tuple[Value, Value]] = []

    def read(self, tensor: Any, name: str) -> Value:
        if id(tensor) not in self._values:
            self._values[id(tensor)] = self._make(tensor, name.removeprefix("task.module."))
        return self._values[id(tensor)]

    def _make(self, tensor: Any, name: str) -> Value:
        index = self._state.index_of(tensor)
        if index is None:
            is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter)
            if not is_plain or tensor.layout != torch.strided or tensor.device.type != "cpu":
                raise Unsupported(f"{name} is no dense tensor on the CPU")
            if tensor.requires_grad or self._state.is_view_of_parameter(tensor):
                raise Unsupported(f"{name} is made of a parameter outside forward")
            return self._program.add(Value("constant", {"tensor": tensor}))
        kind = self._state.entries[index].kind
        source = Source.FROZEN if kind == "frozen" else Source.TRAINED
        kept = self._program.add(Value("parameter", {"index": index}, sources=source))
        if kind != "averaged":
            return kept
        before = self._program.call(aten.detach.default, kept)
        buffer = self._program.call(aten.to.dtype, before, tensor.dtype, False, True)
        self._averages.append((kept, buffer))
        return buffer

    def add_changes(self, loss: Value) -> Value:
        """Adds terms that are 0, and whose derivatives are the changes of the averaged buffers."""
        call = self._program.call
        for kept, buffer in self._averages:
            before = call(aten.detach.default, kept)
            after = call(aten.to.dtype, call(aten.detach.default, buffer), torch.float32)
            zero = call(aten.sub.Tensor, kept, before)
            term = call(aten.mul.Tensor, zero, call(aten.sub.Tensor, after, before))
            loss = call(aten.add.Tensor, loss, call(aten.sum.default, term))
        return loss
