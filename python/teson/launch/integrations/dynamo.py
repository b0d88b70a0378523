"""What `teson launch` changes in torch.compile.

A graph with many parameters is compiled in segments, as under DDP, so that gradients travel while
the backward pass goes on. Under --shards, each segment gathers only its own weights. The segments
depend on the graph alone, so every layout runs the same kernels.
"""

from __future__ import annotations

import functools
from typing import Any

import torch

from teson.launch import current
from teson.launch.compat import DYNAMO
from teson.launch.runtime.process import is_deterministic
from teson.launch.tensor.sharded_compile import call_gathered
from teson.launch.tensor.sharded_tensor import ShardedTensor, full_tensor

SEGMENT_ELEMENTS_MIN = 6 << 20  # about DDP's bucket of 25 MiB
_SEGMENTS_MAX = 64


def adapt(is_sharded: bool) -> None:
    if is_deterministic():  # The kernels for a shape must not depend on a worker's earlier shapes.
        DYNAMO.replace("torch._dynamo.config:automatic_dynamic_shapes", False)
        DYNAMO.replace("torch._dynamo.config:fail_on_recompile_limit_hit", True)

    @DYNAMO.wrap("torch._dynamo.output_graph:OutputGraph.call_user_compiler")
    def compile_graph(original: Any, output: Any, *arguments: Any) -> Any:
        backend = output.compiler_fn
        if not output.export:
            inner = functools.partial(_compile_gathering, backend) if is_sharded else backend
            output.compiler_fn = functools.partial(_compile_in_segments, inner)
            output.compiler_fn.__name__ = getattr(backend, "__name__", "")  # for error messages
        try:
            return original(output, *arguments)
        finally:
            output.compiler_fn = backend

    if is_sharded:
        DYNAMO.wrap("torch._dynamo.variables.builder:VariableBuilder.__call__")(_trace)
        DYNAMO.wrap("torch._dynamo.guards:GuardBuilder.TENSOR_MATCH")(_guard)


def _trace(original: Any, builder: Any, value: Any) -> Any:
    """Dynamo cannot trace a sharded tensor, and gets an ordinary one without memory."""
    if type(value) is not ShardedTensor:
        return original(builder, value)
    stand_ins = vars(builder.tx.output).setdefault("teson_stand_ins", {})
    if value not in stand_ins:
        size, device = value.backing.size, value.device
        storage: Any = torch._C._construct_storage_from_data_pointer(0, device, size)
        empty = torch.empty(0, dtype=value.dtype, device=device)
        empty.set_(storage, value.storage_offset(), value.shape, value.stride())
        stand_ins[value] = value.as_this(empty)
        stand_ins[value].teson_sharded = value
    return original(builder, stand_ins[value])


def _guard(original: Any, builder: Any, guard: Any, value: Any = None) -> Any:
    """Without a `value`, a guard describes the tensor that the script has."""
    tensor = value() if isinstance(value, torch.utils.weak.TensorWeakRef) else value
    return original(builder, guard, None if hasattr(tensor, "teson_sharded") else value)


def _compile_gathering(backend: Any, graph: Any, examples: Any, **options: Any) -> Any:
    def with_values(example: Any) -> Any:  # A backend may run the graph.
        sharded = getattr(example, "teson_sharded", None)
        return example if sharded is None else sharded.as_this(full_tensor(sharded).detach())

    compiled = backend(graph, list(map(with_values, examples)), **options)
    return functools.partial(call_gathered, compiled)


def _elements(nodes: Any) -> int:
    values = (each.meta.get("example_value") for each in nodes if each.op == "placeholder")
    counts = (each.numel() for each in values if isinstance(each, torch.nn.Parameter))
    return sum(each for each in counts if isinstance(each, int))


def _compile_in_segments(backend: Any, graph: Any, examples: Any, **options: Any) -> Any:
    from torch._dynamo.backends.distributed import DDPOptimizer

    total = _elements(graph.graph.nodes)
    keeps_old_bits = current.has_runner() and not current.runner().script.first_workers
    if total <= SEGMENT_ELEMENTS_MIN or keeps_old_bits or not torch._dynamo.config.optimize_ddp:
        return backend(graph, examples, **options)

    class Splitter(DDPOptimizer):
        def add_param_args(self, bucket: Any, node: Any) -> None:  # Frozen ones count too.
            bucket.size += _elements(node.all_input_nodes)

    DYNAMO.check()
    size = max(SEGMENT_ELEMENTS_MIN, total // _SEGMENTS_MAX)
    return Splitter(size, backend, size).compile_fn(graph, examples, **options)
