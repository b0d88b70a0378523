"""Replays every operator call of the GPU graphs on fake CUDA tensors, which need no GPU.

A capture takes result types and shapes from the CPU's kernels, and CUDA's may differ.
Usage: result_types.py TESON_GPU_GRAPHS [CONFIG EXPORTED_FOLDER]
"""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

try:
    import torch
    from torch._subclasses.fake_tensor import FakeTensorMode
    from torch.utils._pytree import tree_leaves
except ImportError:
    print("skipped: this Python has no torch")
    sys.exit(77)


def decode(value: Any) -> Any:
    if isinstance(value, list):
        return [decode(element) for element in value]
    if not isinstance(value, dict):
        return torch.device("cuda") if value == "cuda" else value
    if "float" in value:
        return float(value["float"])
    dtype = getattr(torch, value["dtype"])
    return torch.empty(value["sizes"], dtype=dtype, device="cuda")


def difference(node: dict[str, Any]) -> str | None:
    name, _, overload = node["operator"].removeprefix("aten::").partition(".")
    operator = getattr(getattr(torch.ops.aten, name), overload or "default")
    given = list(zip(operator._schema.arguments, decode(node["arguments"])))
    returned = operator(
        *(value for declared, value in given if not declared.kwarg_only),
        **{declared.name: value for declared, value in given if declared.kwarg_only},
    )
    for i, (ours, cudas) in enumerate(zip(node["results"], tree_leaves(returned))):
        if ours is None:
            continue
        expected = (getattr(torch, ours["dtype"]), ours["sizes"])
        found = None if cudas is None else (cudas.dtype, list(cudas.shape))
        if found != expected:
            return f"{node['graph']}: result {i} of {name} is {expected}, but on CUDA {found}"
    return None


def differences(*command: str) -> tuple[list[str], int]:
    """Tesón's own operators are left out: the test device checks what they call."""
    lines = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    nodes = [json.loads(line) for line in sorted(set(lines.splitlines()))]
    nodes = [node for node in nodes if node["operator"].startswith("aten::")]
    with FakeTensorMode():
        return [text for text in map(difference, nodes) if text], len(nodes)


def main() -> None:
    program, *model = sys.argv[1:]
    found, count = differences(program, "nodes", *model)
    if found or count == 0:
        sys.exit("\n".join(found) or "no nodes")
    print(f"all {count} distinct calls have CUDA's result types and shapes")
    if not model:
        found, _ = differences(program, "nodes", "widen_norms")
        for norm in ("native_layer_norm", "native_batch_norm"):
            assert any(norm in text for text in found), f"{norm} passes without widen_norms"


if __name__ == "__main__":
    main()
