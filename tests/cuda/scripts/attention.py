"""Compares attention under `teson launch` with masked SDPA on the CPU, and names its kernels."""

import types

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

import teson


class Kernels(TorchDispatchMode):
    def __torch_dispatch__(self, function, _, arguments=(), keywords=None):
        if "_scaled_dot_product" in function.__name__:
            kernels.add(function.__name__.split("_")[4])
        return function(*arguments, **(keywords or {}))


keys = torch.arange(24)
queries, documents = keys[:, None], torch.tensor([0] * 7 + [1] + [2] * 16)
causal = keys <= queries
MASKS = {
    "right padding": (causal & (keys < 17), "flash"),
    "left padding": (causal & (keys > 4), "flash"),
    "both": (causal & (keys > 4) & (keys < 23), "flash"),
    "one token": (causal & (keys < 1), "flash"),
    "packed": (causal & (documents == documents[:, None]), "flash"),
    "an encoder's padding": ((keys < 17).expand(24, 24), "flash"),
    "a sliding window": (causal & (keys > queries - 8), "efficient"),
    "a hole": (causal & (keys != 3), "efficient"),
    "a prefix": (causal | (keys < 5), "efficient"),
}
module = types.SimpleNamespace(num_key_value_groups=2, is_causal=True)
for name, (one, kernel) in MASKS.items():
    mask, kernels = torch.stack([one, causal])[:, None], set()
    inputs = [torch.randn(2, heads, 24, 16).half().float().requires_grad_() for heads in (4, 2, 2)]
    expected = torch.nn.functional.scaled_dot_product_attention(
        *inputs, mask, scale=0.3, enable_gqa=True
    ).transpose(1, 2)
    with Kernels():
        on_gpu = [each.half().cuda() for each in inputs]
        found = ALL_ATTENTION_FUNCTIONS["sdpa"](module, *on_gpu, mask.cuda(), scaling=0.3)[0]
    weights = torch.randn(expected.shape)
    results = [
        (y, *torch.autograd.grad(y, inputs, weights)) for y in (found.cpu().float(), expected)
    ]
    torch.testing.assert_close(*results, atol=5e-3, rtol=5e-3)
    assert kernels == {kernel}, (name, kernels)
teson.join().once(lambda: None)
