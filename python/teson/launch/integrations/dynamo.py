"""Adapts `torch.compile` to `teson launch`.

A graph with many parameters is compiled in segments, as under DDP, so that communication overlaps
with the backward pass. Under --shards, each segment gathers only its own weights. The segments
depend on the graph alone, so the kernels are the same for any number of replicas and shards.
"""

from __future__ import annotations

import functools
import math
import re
from contextlib import ExitStack
from typing import Any

import torch

from teson.common.imports import collect_garbage_rarely
from teson.launch.compat import DYNAMO, INDUCTOR, SYMPY
from teson.launch.profiling import recorder
from teson.launch.runtime import determinism
from teson.launch.runtime.process import is_deterministic
from teson.launch.tensor import segments
from teson.launch.tensor.sharded_compile import call_gathered, never_compile
from teson.launch.tensor.sharded_tensor import ShardedTensor
from teson.notices import Cost, show

from .equal_segments import ReusingBackend, may_reuse

SEGMENT_ELEMENTS_MIN = 6 << 20  # about DDP's bucket of 25 MiB
_SEGMENTS_MAX = 64
# These patterns search a graph's code. The first finds regions that neither segments nor
# saved-tensor hooks can cross, and the second finds writes through `.data`.
_REGIONS = re.compile(r"_increment_nesting|_enter_dual_level|_enter_inference_mode")
_UNCOUNTED_WRITES = re.compile(r"_get_data_attr|\.data\b|\bset_\b")


def adapt(is_sharded: bool) -> None:
    if is_deterministic():
        _compile_for_each_shape()

    @DYNAMO.wrap("torch._dynamo.output_graph:OutputGraph.call_user_compiler")
    def compile_graph(original: Any, output: Any, *arguments: Any) -> Any:
        recorder.current.has_compiled = True
        backend = output.compiler_fn
        if is_sharded and torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            _leave_out_cuda_graphs()
        if not output.export:
            inner = functools.partial(_compile_gathering, backend) if is_sharded else backend
            inner_of_segments = ReusingBackend(inner) if may_reuse(backend) else inner
            output.compiler_fn = functools.partial(_compile_in_segments, inner, inner_of_segments)
            # Dynamo's error messages use the backend's name.
            output.compiler_fn.__name__ = getattr(backend, "__name__", "")
        try:
            with SYMPY.wrapping("sympy:simplify", functools.partial(_simplify_once, {})):
                return original(output, *arguments)
        finally:
            output.compiler_fn = backend

    path = "torch._dynamo.output_graph:OutputGraph.remove_tensorify_specialized_graphargs"
    DYNAMO.wrap(path)(_specialize_floats)
    _collect_rarely_while_compiling()
    if is_sharded:
        _never_trace(ShardedTensor)
        DYNAMO.wrap("torch._dynamo.variables.builder:VariableBuilder.__call__")(_trace)
        DYNAMO.wrap("torch._dynamo.guards:GuardBuilder.TENSOR_MATCH")(_guard)


def _compile_for_each_shape() -> None:
    """Keeps a shape's kernels from depending on the shapes that a worker has seen before.

    At the recompile limit, the run gives up repeatable bits, and shapes turn dynamic as usual."""
    config: Any = torch._dynamo.config
    # A default holds for all threads, and a setting only for the thread that makes it.
    turns_dynamic = config._config["automatic_dynamic_shapes"]
    turns_dynamic.default = False

    @DYNAMO.wrap("torch._dynamo.convert_frame:exceeds_recompile_limit")
    def exceeds_limit(original: Any, *arguments: Any) -> Any:
        if not original(*arguments)[0]:
            return False, ""
        determinism.give_up(f"torch.compile for more than {config.recompile_limit} shapes")
        turns_dynamic.default = True
        with config.patch(recompile_limit=2 * config.recompile_limit):
            return original(*arguments)


@functools.cache
def _leave_out_cuda_graphs() -> None:
    """A CUDA graph needs its weights at fixed addresses, but each gather has a new buffer."""
    notice = Cost(
        "torch.compile uses no CUDA graphs, since sharded weights have no fixed addresses"
    )

    @INDUCTOR.wrap("torch._inductor.compile_fx:cudagraphify")
    def without_graph(_original: Any, model: Any, *_: object, **__: object) -> Any:
        show(notice)
        return model


def _collect_rarely_while_compiling() -> None:
    """Tracing makes millions of objects, and full collections would take a tenth of its time."""
    dynamo: Any = torch._dynamo
    usual = ExitStack()
    dynamo.on_compile_start(lambda *_: usual.callback(collect_garbage_rarely()))
    dynamo.on_compile_end(lambda *_: usual.close())


def _simplify_once(known: dict[Any, Any], simplify: Any, *arguments: Any, **options: Any) -> Any:
    """Inductor simplifies an index anew for each loop around it, slowly if shapes are dynamic."""
    import sympy  # type: ignore[import-untyped]

    if options or len(arguments) != 1 or not isinstance(arguments[0], sympy.Expr):
        return simplify(*arguments, **options)
    if arguments[0] not in known:
        known[arguments[0]] = simplify(arguments[0])
    return known[arguments[0]]


def _never_trace(cls: type) -> None:
    """Keeps Dynamo out of the methods of `cls` and their callees, at no cost to other calls."""
    for member in vars(cls).values():
        if hasattr(function := getattr(member, "__func__", member), "__code__"):
            never_compile(function)


def _trace(original: Any, builder: Any, value: Any) -> Any:
    """Gives Dynamo an ordinary tensor without memory, since Dynamo cannot trace a ShardedTensor."""
    if type(value) is not ShardedTensor:
        return original(builder, value)
    stand_ins = vars(builder.tx.output).setdefault("teson_stand_ins", {})
    if value not in stand_ins:
        size = value.backing.size
        device = value.device
        storage: Any = torch._C._construct_storage_from_data_pointer(0, device, size)
        with torch._C._DisableFuncTorch():  # Dynamo enters the transforms that it traces.
            empty = torch.empty(0, dtype=value.dtype, device=device)
            empty.set_(storage, value.storage_offset(), value.shape, value.stride())
            stand_ins[value] = value.as_this(empty)
        stand_ins[value].teson_sharded = value
    return original(builder, stand_ins[value])


def _guard(original: Any, builder: Any, guard: Any, value: Any = None) -> Any:
    """Makes a Dynamo guard check the script's ShardedTensor, and not the stand-in from `_trace`."""
    tensor = value() if isinstance(value, torch.utils.weak.TensorWeakRef) else value
    return original(builder, guard, None if hasattr(tensor, "teson_sharded") else value)


def _compile_gathering(backend: Any, graph: Any, examples: Any, **options: Any) -> Any:
    # A backend may run the graph. The examples are zeros, since workers compile at different times
    # and so cannot gather the real values.
    def with_memory(example: Any) -> Any:
        if not hasattr(example, "teson_sharded"):
            return example
        zeros = example.new_zeros(example.untyped_storage().nbytes() // example.itemsize)
        zeros = zeros.as_strided(example.shape, example.stride(), example.storage_offset())
        copy = example.teson_sharded.as_this(zeros.detach())
        # AOTAutograd would give symbolic shapes to an example that Dynamo has not seen.
        contexts = torch._guards.TracingContext.get().tensor_to_context
        if example in contexts:
            contexts[copy] = contexts[example]
        return copy

    ways = {"frees": not _has(graph, _REGIONS), "compares": _has(graph, _UNCOUNTED_WRITES)}
    compiled = backend(graph, list(map(with_memory, examples)), **options)
    return functools.partial(call_gathered, compiled, **ways)


def _has(graph: Any, pattern: re.Pattern[str]) -> bool:
    graphs = (each for each in graph.modules() if isinstance(each, torch.fx.GraphModule))
    return any(pattern.search(each.code) for each in graphs)


def _sizes(nodes: Any) -> list[int]:
    """Returns the number of elements of each parameter among the nodes."""
    return list(map(math.prod, segments.parameter_shapes(nodes)))


def _segment_elements(graph: torch.fx.Graph) -> int | None:
    """Returns the parameter elements per segment, or None if the graph stays whole."""
    total = sum(_sizes(graph.nodes))
    if total <= SEGMENT_ELEMENTS_MIN or not torch._dynamo.config.optimize_ddp:
        return None
    return max(SEGMENT_ELEMENTS_MIN, total // _SEGMENTS_MAX)


def _specialize_floats(original: Any, output: Any) -> None:
    """Turns the symbolic floats of a graph with several segments into constants.

    AOTAutograd asks for the same, but only after Dynamo has traced the graph twice in vain."""
    from torch._dynamo.symbolic_convert import TensorifyState

    nodes = output.graph.nodes
    size = _segment_elements(output.graph)
    # The largest parameter may come first, and then makes no segment of its own.
    has_several = size and sum(sorted(_sizes(nodes))[:-1]) >= size and not output.export
    if has_several and not any(_REGIONS.search(str(each.target)) for each in nodes):
        for value in (each.meta.get("example_value") for each in nodes):
            if isinstance(value, torch.SymFloat):
                TensorifyState.specialize(str(value.node._expr))
    original(output)


def _compile_in_segments(
    backend: Any, segment_backend: Any, graph: Any, examples: Any, **options: Any
) -> Any:
    from torch._dynamo.backends.distributed import DDPOptimizer

    size = _segment_elements(graph.graph)
    if size is None or _has(graph, _REGIONS):
        return backend(graph, examples, **options)

    cuts = segments.cuts_by_layer(graph.graph, size)
    missing: list[torch.fx.Node] = []  # the first node of a full bucket, until the bucket has it

    class Splitter(DDPOptimizer):
        def add_param_args(self, bucket: Any, node: Any) -> None:
            """Nodes come in reverse. A bucket ends once it has the full size, and `may_end`."""
            elements = sum(_sizes(node.all_input_nodes))
            if node in cuts:
                bucket.size += size
                missing[:] = [cuts[node]]
            else:
                bucket.size += min(elements, 1) if cuts else elements

    def may_end(has_output: Any, bucket: Any) -> bool:
        return all(each in bucket.nodes for each in missing) and bool(has_output(bucket))

    DYNAMO.check()
    module = "torch._dynamo.backends.distributed"
    with ExitStack() as patches:
        patches.enter_context(DYNAMO.wrapping(f"{module}:bucket_has_external_output", may_end))
        if isinstance(segment_backend, ReusingBackend):
            path = f"{module}:deepcopy_to_fake_tensor"
            patches.enter_context(DYNAMO.wrapping(path, segment_backend.defer_copy))
        return Splitter(size, segment_backend, size).compile_fn(graph, examples, **options)
