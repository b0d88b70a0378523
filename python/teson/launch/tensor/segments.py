"""Cuts each layer of a graph at the same places, for the segments of integrations/dynamo.py.

The layers' segments are then equal, and are compiled only once. A *use* is an operator that takes
parameters, and layers are found as a repeating sequence of the uses' parameter shapes.
"""

from __future__ import annotations

import collections
import itertools
import math
import operator
import statistics
from collections.abc import Iterable, Sequence

import torch
from torch.fx import Graph, Node

Shapes = tuple[tuple[int, ...], ...]


def parameter_shapes(nodes: Iterable[Node]) -> Shapes:
    """Returns the shape of each parameter among the nodes. Frozen parameters count too."""
    values = (each.meta.get("example_value") for each in nodes if each.op == "placeholder")
    parameters = (each for each in values if isinstance(each, torch.nn.Parameter))
    return tuple(tuple(each.shape) for each in parameters if isinstance(each.numel(), int))


def cuts_by_layer(graph: Graph, size: int) -> dict[Node, Node]:
    """Returns the first node of each segment, by the segment's first use.

    Small layers share a segment, which then has between half of `size` and `size` elements. The
    result is empty if no segment would repeat."""
    nodes = [each for each in graph.nodes if each.op not in ("placeholder", "output")]
    places = [index for index, each in enumerate(nodes) if _is_use(each)]
    uses = [parameter_shapes(nodes[place].all_input_nodes) for place in places]
    firsts = sorted(_first_uses(uses, size) - {0})

    # A segment also takes some nodes before its first use, such as the rest of a norm. The first
    # and the last layer have other neighbours, and follow the majority.
    last_users = {used: node for node in graph.nodes for used in node.all_input_nodes}
    leads = collections.defaultdict(list)
    for index in firsts:
        leads[uses[index]].append(_lead(nodes[places[index - 1] + 1 : places[index]], last_users))
    cuts = {}
    for index in firsts:
        lead = statistics.median_low(leads[uses[index]])
        cuts[nodes[places[index]]] = nodes[max(places[index] - lead, places[index - 1] + 1)]
    return cuts


def _is_use(node: Node) -> bool:
    """DDPOptimizer looks for parameters only in these kinds of node."""
    is_method = node.op == "call_method" and isinstance(getattr(node.args[0], "target", None), str)
    return (is_method or node.op == "call_function") and bool(
        parameter_shapes(node.all_input_nodes)
    )


def _lead(between: list[Node], last_users: dict[Node, Node]) -> int:
    """Returns how many nodes between two uses follow the cut that the fewest values cross."""
    crossing = [0]
    for node in between:
        inputs = (each for each in node.all_input_nodes if each.op != "placeholder")
        ending = sum(last_users[each] is node for each in inputs)
        crossing.append(crossing[-1] + bool(node.users) - ending)
    return len(between) - crossing.index(min(crossing))


def _first_uses(uses: Sequence[Shapes], size: int) -> set[int]:
    layers = _layers(uses)
    layer_elements = _elements(uses[layers.start : layers.start + layers.step])
    stride = layers.step * max(size // max(layer_elements, 1), 1)
    bounds = range(layers.start, layers.stop + 1, stride)
    if len(bounds) < 3:
        return set()
    firsts = set()
    for begin, end in zip([0, *bounds], [*bounds, len(uses)]):
        inner = [begin + each for each in _first_uses_by_size(uses[begin:end], size)]
        if inner and _elements(uses[begin : inner[0]]) < size // 8:
            del inner[0]  # A norm's weight is not worth a segment.
        firsts.update([begin, *inner])
    return firsts - {len(uses)}


def _first_uses_by_size(uses: Sequence[Shapes], size: int) -> list[int]:
    """Counts segments of at least `size` elements off from the end, as DDP does its buckets."""
    firsts: list[int] = []
    elements = 0
    for index in reversed(range(len(uses))):
        elements += _elements([uses[index]])
        if elements >= size:
            firsts.insert(0, index)
            elements = 0
    return firsts


def _layers(uses: Sequence[Shapes]) -> range:
    """Returns the longest stretch in which the uses repeat. Its step is a layer's length."""
    found = range(0)
    longest = 0
    for period in range(1, len(uses) // 2 + 1):
        start = 0
        for repeats, run in itertools.groupby(map(operator.eq, uses, uses[period:])):
            length = len(list(run))
            if repeats and length > longest and length >= period:
                longest = length
                found = range(start, start + length + period, period)
            start += length
    return found


def _elements(uses: Sequence[Shapes]) -> int:
    return sum(math.prod(shape) for shapes in uses for shape in shapes)
