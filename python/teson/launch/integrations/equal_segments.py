"""Compiles equal segments of a graph, such as a model's layers, only once.

DDPOptimizer turns AOTAutograd's cache off, and tracing takes most of the time that remains with
Inductor's own cache. Equal segments get the same kernels in any case, so results stay bitwise
identical.
"""

from __future__ import annotations

import operator
from collections.abc import Hashable, Sequence
from typing import Any, Callable

import torch
from torch._subclasses import FakeTensor
from torch.fx import GraphModule, Node

Backend = Callable[..., Callable[..., Any]]


def may_reuse(backend: object) -> bool:
    """Whether `backend` is Inductor without CUDA graphs, which record the weights' addresses."""
    get_config = getattr(backend, "get_compiler_config", None)
    return get_config is not None and get_config().get("triton.cudagraphs") is False


class _CompiledSegment:
    """A compiled segment. DDPOptimizer calls it once with fake tensors, for the output layouts."""

    def __init__(self, function: Callable[..., Any], eager_layouts: object) -> None:
        self._function = function
        self._eager_layouts = eager_layouts
        self.metadata = torch._guards.TracingContext.get().fw_metadata
        # DDPOptimizer assumes that a reused segment gives the layouts of eager mode.
        self.has_eager_layouts: bool | None = None

    def __call__(self, *arguments: object) -> Any:
        results = self._function(*arguments)
        if self.has_eager_layouts is None:
            self.has_eager_layouts = tuple(map(_layout, results)) == self._eager_layouts
        return results


class ReusingBackend:
    """Wraps the backend for the segments of one graph."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._segments: dict[Hashable, _CompiledSegment] = {}

    def __call__(self, graph: GraphModule, examples: Sequence[Any], **options: object) -> Any:
        key = _signature(graph), tuple(map(_describe_input, examples)), _aliases(examples)
        known = self._segments.get(key)
        if not (known and known.has_eager_layouts):
            results = torch.fx.map_arg(graph.graph.output_node().args[0], _layout_of_node)
            compiled = self._backend(graph, examples, **options)
            self._segments[key] = _CompiledSegment(compiled, eager_layouts=results)
            return self._segments[key]

        # Backward passes are compiled when they first run, and take their metadata from the end of
        # this list. A reused segment's backward pass first runs for the segment's last use.
        context = getattr(torch._guards.TracingContext.get(), "ddp_optimizer_ctx", None)
        if context:
            context.metadata_per_bucket.sort(key=lambda each: each is known.metadata)
        return known


def _signature(graph: GraphModule) -> Hashable:
    """Returns all that a compiler reads of a graph, without the names of its nodes."""
    numbers = {node: f"%{number}" for number, node in enumerate(graph.graph.nodes)}
    parts: list[Hashable] = [graph.meta.get("_checkpoint_context_fn")]
    for node in numbers:
        target: Hashable = None if node.op == "placeholder" else node.target
        if node.op in ("get_attr", "call_module"):
            member = operator.attrgetter(node.target)(graph)
            target = _signature(member) if isinstance(member, GraphModule) else node.name
        arguments = torch.fx.map_arg((node.args, node.kwargs), numbers.__getitem__)
        parts.append((node.op, target, repr((arguments, node.meta.get("custom")))))
    return tuple(parts)


def _describe_input(value: Any) -> Hashable:
    if not isinstance(value, torch.Tensor):
        return _layout(value)
    is_parameter = isinstance(value, torch.nn.Parameter)
    return _layout(value), value.requires_grad, is_parameter, value.is_conj(), value.is_neg()


def _layout(value: Any) -> Hashable:
    """Returns a key for a tensor's layout or for a number. Any other value gets a unique key."""
    if type(value) is FakeTensor and value.layout == torch.strided:
        sizes = value.shape, value.stride(), value.storage_offset()
        return value.dtype, value.device, repr(sizes)
    is_number = isinstance(value, (int, float, torch.SymInt, torch.SymFloat, torch.SymBool))
    return repr(value) if is_number else object()


def _layout_of_node(node: Node) -> Any:
    return _layout(node.meta.get("example_value"))


def _aliases(examples: Sequence[Any]) -> Hashable:
    """Returns, for each tensor, the index of the first tensor that has the same memory."""
    tensors = [x for x in examples if type(x) is FakeTensor and x.layout == torch.strided]
    memories = [each.untyped_storage()._cdata for each in tensors]
    return tuple(map(memories.index, memories))
