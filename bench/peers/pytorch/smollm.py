"""The peer of bench_smollm.py: transformers' Llama in a plain PyTorch loop.

    smollm.py CONFIG DTYPE THREADS SEQUENCES LENGTH

CONFIG holds the arguments of LlamaConfig as JSON. DTYPE is fp32, or bf16 with fp32 master weights.
It prints the number of parameters. Then it answers each line with the seconds of one step:

    eager      the model as it is
    compile    with torch.compile on each block and on the loss, as torchtitan does
    limit      only the step's GEMMs and attention, with the fastest of libtorch's kernels
"""

from __future__ import annotations

import functools
import json
import sys
import time
from typing import Any, Callable

import torch
import transformers


def seconds_of(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


class Training:
    def __init__(self, config: Any, dtype: torch.dtype, batch: tuple[int, int]) -> None:
        self.batch = batch
        self.model: Any = transformers.AutoModelForCausalLM.from_config(config)  # type: ignore[no-untyped-call]
        self.weights = list(self.model.parameters())
        self.copies = []
        if dtype == torch.bfloat16:
            self.copies = self.weights
            self.weights = [weight.detach().clone() for weight in self.copies]
            self.model.bfloat16()
        for module in [*self.model.model.layers, self.model.model.norm]:
            module.compile()
        self.model.loss_function = torch.compile(self.model.loss_function)
        self.adam = torch.optim.AdamW(
            self.weights, lr=1e-4, betas=(0.9, 0.95), weight_decay=0.1, fused=True
        )

    def step(self, compiled: bool) -> None:
        tokens = torch.randint(self.model.config.vocab_size, self.batch)
        with torch.compiler.set_stance("default" if compiled else "force_eager"):
            self.model(input_ids=tokens, labels=tokens).loss.backward()
        for weight, copy in zip(self.weights, self.copies):
            weight.grad, copy.grad = copy.grad.float(), None
        torch.nn.utils.clip_grad_norm_(self.weights, 1.0)
        self.adam.step()
        self.adam.zero_grad()
        with torch.no_grad():
            for weight, copy in zip(self.weights, self.copies):
                copy.copy_(weight)


class Limit:
    """Times the head and a few blocks, which stand for all."""

    BLOCKS_MAX = 3

    def __init__(self, config: Any, dtype: torch.dtype, batch: tuple[int, int]) -> None:
        self.config, self.dtype, self.batch = config, dtype, batch
        self.kernels: dict[tuple[int, int, int], int] = {}

    def linear(self, outputs: int, inputs: int) -> float:
        """The forward GEMM, and those for the gradients of input and weight."""
        tokens = self.batch[0] * self.batch[1]
        x, y, w = (
            self.filled(*s) for s in ((tokens, inputs), (tokens, outputs), (outputs, inputs))
        )
        seconds = 0.0
        for index, (a, b, out) in enumerate(((x, w.t(), y), (y, w, x), (y.t(), x, w))):
            kernels = [functools.partial(torch.mm, a, b, out=out)]
            # In fp32 torch.mm calls MKL, and this oneDNN.
            if self.dtype == torch.float32 and torch.backends.mkldnn.is_available():  # type: ignore[no-untyped-call]
                onednn = torch.ops.mkldnn._linear_pointwise
                kernels.append(functools.partial(onednn, a, b.t(), None, "none", [], ""))
            key = (outputs, inputs, index)
            if key not in self.kernels:
                times = [min(seconds_of(kernel) for _ in range(2)) for kernel in kernels]
                self.kernels[key] = times.index(min(times))
            seconds += seconds_of(kernels[self.kernels[key]])
        return seconds

    def filled(self, *sizes: int) -> torch.Tensor:
        """Random rows that repeat, since drawing a whole matrix takes as long as its GEMM."""
        return torch.randn(sizes[-1], dtype=self.dtype).expand(sizes).contiguous()

    def attention(self) -> float:
        config = self.config
        heads = [
            torch.randn(*self.batch, count, config.head_dim, dtype=self.dtype)
            .transpose(1, 2)
            .requires_grad_()
            for count in (config.num_attention_heads, *2 * [config.num_key_value_heads])
        ]

        def both_passes() -> None:
            output = torch.nn.functional.scaled_dot_product_attention(
                heads[0], heads[1], heads[2], is_causal=True, enable_gqa=True
            )
            torch.autograd.grad(output, heads, output)

        return seconds_of(both_passes)

    def seconds(self) -> float:
        config = self.config
        hidden, inner = config.hidden_size, config.intermediate_size
        keys = config.num_key_value_heads * config.head_dim
        linears = [*2 * [(hidden, hidden), (keys, hidden), (inner, hidden)], (hidden, inner)]
        blocks = [
            self.attention() + sum(self.linear(*sizes) for sizes in linears)
            for _ in range(min(self.BLOCKS_MAX, config.num_hidden_layers))
        ]
        layers: int = config.num_hidden_layers
        return layers * min(blocks) + self.linear(config.vocab_size, hidden)


def main() -> None:
    config = transformers.LlamaConfig(**json.loads(sys.argv[1]))
    dtype = {"fp32": torch.float32, "bf16": torch.bfloat16}[sys.argv[2]]
    threads, sequences, length = map(int, sys.argv[3:])
    torch.set_num_threads(threads)
    torch.manual_seed(7)
    training = Training(config, dtype, (sequences, length))
    limit = Limit(config, dtype, (sequences, length))
    ways: dict[str, Callable[[], float]] = {
        "eager": lambda: seconds_of(lambda: training.step(compiled=False)),
        "compile": lambda: seconds_of(lambda: training.step(compiled=True)),
        "limit": limit.seconds,
    }
    print(sum(weight.numel() for weight in training.weights), flush=True)
    for line in sys.stdin:
        print(ways[line.strip()](), flush=True)


if __name__ == "__main__":
    main()
