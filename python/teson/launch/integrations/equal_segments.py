"""Compiles equal segments of a graph, such as a model's layers, only once.

DDPOptimizer turns AOTAutograd's cache off, and tracing takes most of the time that remains with
Inductor's own cache. Equal segments get the same kernels in any case, so results stay bitwise
identical. DDPOptimizer also runs each segment on fake tensors, to get the next segment's inputs.
A reused segment skips that run where copies of the first run's results will do.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Hashable, Sequence
from typing import Any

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
        self._fake_results: Sequence[Any] = ()
        self._state_after: Hashable = None

    def __call__(self, *arguments: object) -> Any:
        results = self._function(*arguments)
        if self.has_eager_layouts is None:
            self.has_eager_layouts = tuple(map(_layout, results)) == self._eager_layouts
            if self.has_eager_layouts:  # A graph of one segment is first called with real tensors.
                self._fake_results = results
                self._state_after = _state(arguments, results)
        return results

    def copy_results(self, arguments: Sequence[Any]) -> Sequence[Any] | None:
        """Returns what a run on fake `arguments` would return, or None if only a run can tell.

        Copies will not do if a result is a view of an argument or has gaps, or if the segment
        changes an argument's layout or the grad mode."""
        copies = tuple(x.clone() if type(x) is FakeTensor else x for x in self._fake_results)
        return copies if _state(arguments, copies) == self._state_after else None


class ReusingBackend:
    """Wraps the backend for the segments of one graph."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._segments: dict[Hashable, _CompiledSegment] = {}
        self.reused: _CompiledSegment | None = None  # the latest segment, if it was known

    def __call__(self, graph: GraphModule, examples: Sequence[Any], **options: object) -> Any:
        results: Any = torch.fx.map_arg(graph.graph.output_node().args[0], _layout_of_node)
        key = _signature(graph), _describe_all(examples), results
        known = self._segments.get(key)
        self.reused = None
        if not (known and known.has_eager_layouts):
            compiled = self._backend(graph, examples, **options)
            self._segments[key] = _CompiledSegment(compiled, eager_layouts=results)
            return self._segments[key]

        # Backward passes are compiled when they first run, and take their metadata from the end of
        # this list. A reused segment's backward pass first runs for the segment's last use.
        context = getattr(torch._guards.TracingContext.get(), "ddp_optimizer_ctx", None)
        if context:
            context.metadata_per_bucket.sort(key=lambda each: each is known.metadata)
        self.reused = known
        return known

    def defer_copy(self, copy: Callable[..., Any], graph: GraphModule, mode: object) -> _FakeRun:
        """Wraps DDPOptimizer's `deepcopy_to_fake_tensor`."""
        return _FakeRun(self, graph, lambda: copy(graph, mode))


class _FakeRun:
    """Stands for the copy of a segment that DDPOptimizer runs if AOTAutograd has not traced it."""

    def __init__(
        self, backend: ReusingBackend, segment: GraphModule, make_copy: Callable[[], GraphModule]
    ) -> None:
        self.graph = segment.graph  # DDPOptimizer logs the graph.
        self._backend = backend
        self._make_copy = make_copy
        # Before the call, DDPOptimizer makes the segment return a tuple in any case.
        self._returns_tuple = isinstance(self.graph.output_node().args[0], tuple)

    def __call__(self, *arguments: object) -> Any:
        reused = self._backend.reused
        results = reused.copy_results(arguments) if reused else None
        if results is None:
            results = self._make_copy()(*arguments)
        return results if self._returns_tuple else results[0]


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


def _state(arguments: Sequence[Any], results: Sequence[Any]) -> Hashable:
    """Returns all that a segment's run leaves for the later segments."""
    return _describe_all([*arguments, *results]), torch.is_grad_enabled()


def _describe_all(values: Sequence[Any]) -> Hashable:
    return tuple(map(_describe, values)), _aliases(values)


def _describe(value: Any) -> Hashable:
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
