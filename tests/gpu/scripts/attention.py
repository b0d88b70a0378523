"""attention.py TRIALS: Tesón's kernels for deterministic attention, against float64."""

import sys

import torch
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel

from teson.common.kernels.attention import use_cudnn_attention

torch.use_deterministic_algorithms(True)
torch.cuda.init()
torch.manual_seed(0)
use_cudnn_attention()
# The batch, heads, heads of keys, length, head size and type, and whether it is causal.
CASES = [
    (2, 4, 2, 512, 64, torch.bfloat16, True),
    (1, 2, 2, 640, 128, torch.float16, False),
    (2, 2, 1, 500, 64, torch.bfloat16, True),  # cuDNN does not take this length.
]
if "large" in sys.argv:  # These are cut by sequences, and by heads.
    CASES += [
        (3, 8, 2, 8192, 64, torch.bfloat16, True),
        (1, 8, 4, 16384, 128, torch.bfloat16, True),
    ]


def results(inputs, weights, is_causal):
    inputs = [each.detach().requires_grad_() for each in inputs]
    output = functional.scaled_dot_product_attention(*inputs, is_causal=is_causal, enable_gqa=True)
    return [output.detach(), *torch.autograd.grad(output, inputs, weights)]


def exact_results(inputs, weights, is_causal):
    """Computes one sequence and one head of keys at a time, since the scores are large."""
    expected = [torch.empty_like(each, dtype=torch.float64) for each in (weights, *inputs)]
    kv_heads = inputs[1].shape[1]
    for row in range(len(weights)):
        for head in range(kv_heads):
            parts = [x[row : row + 1].chunk(kv_heads, 1)[head] for x in (weights, *inputs)]
            with sdpa_kernel(SDPBackend.MATH):
                found = results([x.double() for x in parts[1:]], parts[0].double(), is_causal)
            for whole, part in zip(expected, found):
                whole[row : row + 1].chunk(kv_heads, 1)[head].copy_(part)
    return expected


for batch, heads, kv_heads, length, size, dtype, is_causal in CASES:
    weights, *inputs = (
        torch.randn(batch, length, count, size, device="cuda", dtype=dtype).transpose(1, 2)
        for count in (heads, heads, kv_heads, kv_heads)
    )
    first = results(inputs, weights, is_causal)
    for found, expected in zip(first, exact_results(inputs, weights, is_causal)):
        error = float((found - expected).norm() / expected.norm())
        assert error < torch.finfo(dtype).eps, (length, error)
    differences = torch.zeros((), device="cuda", dtype=torch.int64)
    for _ in range(int(sys.argv[1]) if length < 8192 else 20):
        for found, expected in zip(results(inputs, weights, is_causal), first):
            differences += (found != expected).sum()
    assert not differences, (length, differences)
    torch.backends.cuda.enable_cudnn_sdp(False)
    is_flash = torch.equal(results(inputs, weights, is_causal)[1], first[1])
    torch.backends.cuda.enable_cudnn_sdp(True)
    print("LENGTH", length, "flash" if is_flash else "cudnn")
print("CAPABILITY", torch.cuda.get_device_capability()[0])
