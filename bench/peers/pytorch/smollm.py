"""The peer of bench_smollm.py: a model of transformers in a plain PyTorch loop.

    smollm.py CONFIG DTYPE THREADS SEQUENCES LENGTH

CONFIG holds the arguments of LlamaConfig as JSON, or a `pretrained` model's name and a `lora_rank`.
DTYPE is fp32, or bf16 with fp32 master weights.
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
from collections.abc import Callable
from typing import Any

import torch
import transformers
from transformers.pytorch_utils import Conv1D


def seconds_of(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def build(config: dict[str, Any]) -> Any:
    auto: Any = transformers.AutoModelForCausalLM
    if "pretrained" not in config:
        return auto.from_config(transformers.LlamaConfig(**config))
    model = auto.from_pretrained(config["pretrained"], dtype="float32", use_cache=False).train()
    if rank := config["lora_rank"]:
        import peft

        lora = peft.LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear")
        peft.get_peft_model(model, lora)
    return model


def blocks_of(model: Any) -> Any:
    return next(part for part in model.modules() if isinstance(part, torch.nn.ModuleList))


class Training:
    def __init__(self, model: Any, dtype: torch.dtype, batch: tuple[int, int]) -> None:
        self.model, self.batch = model, batch
        self.weights = [weight for weight in model.parameters() if weight.requires_grad]
        self.copies = []
        if dtype == torch.bfloat16:
            self.copies = self.weights
            self.weights = [weight.detach().clone() for weight in self.copies]
            self.model.bfloat16()
        norms = [part for part in model.base_model.children() if "Norm" in type(part).__name__]
        for module in [*blocks_of(model), *norms]:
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

    def __init__(self, model: Any, dtype: torch.dtype, batch: tuple[int, int]) -> None:
        self.model, self.dtype, self.batch = model, dtype, batch
        self.kernels: dict[tuple[int, int, int], int] = {}

    def linear(self, layer: Any) -> float:
        """The forward GEMM, and those for the gradients of the input and of a trained weight."""
        outputs, inputs = layer.weight.shape[:: -1 if isinstance(layer, Conv1D) else 1]
        tokens = self.batch[0] * self.batch[1]
        x, y, w = (
            self.filled(*s) for s in ((tokens, inputs), (tokens, outputs), (outputs, inputs))
        )
        seconds = 0.0
        products = ((x, w.t(), y), (y, w, x), (y.t(), x, w))[: 2 + layer.weight.requires_grad]
        for index, (a, b, out) in enumerate(products):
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
        config = self.model.config
        queries = config.num_attention_heads
        heads = [
            torch.randn(*self.batch, count, config.hidden_size // queries, dtype=self.dtype)
            .transpose(1, 2)
            .requires_grad_()
            for count in (queries, *2 * [getattr(config, "num_key_value_heads", queries)])
        ]

        def both_passes() -> None:
            output = torch.nn.functional.scaled_dot_product_attention(
                heads[0], heads[1], heads[2], is_causal=True, enable_gqa=True
            )
            torch.autograd.grad(output, heads, output)

        return seconds_of(both_passes)

    def seconds(self) -> float:
        blocks = blocks_of(self.model)
        linears = [m for m in blocks[0].modules() if isinstance(m, (torch.nn.Linear, Conv1D))]
        seconds = [
            self.attention() + sum(map(self.linear, linears)) for _ in blocks[: self.BLOCKS_MAX]
        ]
        return len(blocks) * min(seconds) + self.linear(self.model.lm_head)


def main() -> None:
    dtype = {"fp32": torch.float32, "bf16": torch.bfloat16}[sys.argv[2]]
    threads, sequences, length = map(int, sys.argv[3:])
    torch.set_num_threads(threads)
    torch.manual_seed(7)
    model = build(json.loads(sys.argv[1]))
    training = Training(model, dtype, (sequences, length))
    limit = Limit(model, dtype, (sequences, length))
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
