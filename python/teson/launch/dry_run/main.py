"""Runs a script up to the end of its first backward pass, and prints a worker's peak memory.

The arguments are a scratch folder, the fields of a Layout, and the script's command.
The script changes no file outside that folder and the caches. Its output goes to standard error.
"""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, NamedTuple, NoReturn

import torch
from torch._subclasses.fake_tensor import FakeTensor

from teson.common.imports import AfterImport
from teson.common.problems import words_of
from teson.launch import command, current
from teson.launch.compat import ARGUMENTS, DRY_TRAINER, FAKE_TENSORS, Original
from teson.launch.files import programs, read_only
from teson.launch.integrations.imports import adapt_writers
from teson.launch.integrations.torch import adapt_saving
from teson.launch.integrations.transformers import sharding_settings
from teson.launch.integrations.transformers.mixed_precision import bf16_activations

from . import fake_gpu
from .peak import Microbatch


class Layout(NamedTuple):
    replicas: int
    shards: int
    lanes: int  # the option --torchrun-ranks
    window_mb: float | None


class DryRun:
    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._microbatches = 1  # of a step
        self._optimizers: list[torch.optim.Optimizer] = []
        self._microbatch: Microbatch | None = None
        self._inputs = ""
        self._depth = 0  # of the running backward passes, which checkpointing may nest
        self._counting = ExitStack()
        self._output = os.dup(1)
        os.dup2(2, 1)

    def install(self) -> None:
        torch.nn.modules.module.register_module_forward_pre_hook(self._begin)
        FAKE_TENSORS.wrap("torch.autograd:backward")(self._backward)
        FAKE_TENSORS.wrap("torch.optim:Optimizer.__init__")(self._add_optimizer)
        vars(current.runner())["step"] = self._step
        AfterImport({"transformers.trainer": self._adapt_trainer})

    def _step(self, function: Callable[[int], object], items: list[Any], *_: object) -> None:
        self._microbatches = len(items)
        function(0)

    def _adapt_trainer(self, _module: object) -> None:
        @DRY_TRAINER.wrap("transformers.trainer:Trainer.train")
        def train(original: Original, trainer: Any, *_: object, **__: object) -> None:
            self._microbatches = trainer.args.gradient_accumulation_steps * self._layout.lanes
            sharding_settings.keep_master_weights(trainer.args, trainer.model)
            with bf16_activations(trainer.args):
                original(trainer)

    def _add_optimizer(self, original: Original, optimizer: Any, *rest: Any, **more: Any) -> None:
        original(optimizer, *rest, **more)
        self._optimizers.append(optimizer)

    def _begin(self, _module: object, inputs: tuple[object, ...]) -> None:
        if not self._microbatch and torch.is_grad_enabled():
            layout = self._layout
            self._microbatch = Microbatch(fake_gpu.parameters(), layout.shards, layout.window_mb)
            self._counting.enter_context(self._microbatch)
        if self._microbatch and not self._inputs and inputs and hasattr(inputs[0], "shape"):
            self._inputs = " x ".join(map(str, inputs[0].shape))

    def _backward(self, original: Original, *arguments: object, **keywords: object) -> None:
        self._depth += 1
        original(*arguments, **keywords)
        self._depth -= 1
        if self._depth or not self._microbatch:
            return
        self._counting.close()
        workers = self._layout.replicas * self._layout.shards
        peak = self._microbatch.peak(self._optimizers, self._microbatches > workers, workers == 1)
        parts = ", ".join(f"{name} {size / 1e9:.2f}" for name, size in peak._asdict().items())
        self.end(
            f"a worker's tensors peak at about {sum(peak) / 1e9:.2f} GB: {parts}\n"
            f"# That is for the first microbatch, whose input is {self._inputs or 'no tensor'}. "
            "CUDA, NCCL and fragmentation come on top"
        )

    def end(self, text: str) -> NoReturn:
        os.write(self._output, f"# {text}".encode())
        os._exit(0)


def _adapt_arguments(_module: object) -> None:
    sharding_settings.adapt(announce=lambda *_: None)

    @ARGUMENTS.wrap("transformers.training_args:TrainingArguments.__post_init__")
    def on_cpu(original: Original, args: Any) -> None:
        vars(args).update(use_cpu=True, tf32=None, report_to=[], push_to_hub=False)
        vars(args).update(torch_compile=False, eval_on_start=False)
        original(args)


def _adapt_loss(_module: object) -> None:
    from teson.launch.integrations.transformers import causal_loss  # It imports transformers.

    causal_loss.plain_types.add(FakeTensor)
    causal_loss.adapt()


def main() -> None:
    folder, replicas, shards, lanes, window_mb, *words = sys.argv[1:]
    os.environ.update(CUDA_VISIBLE_DEVICES="", WANDB_MODE="disabled", TORCH_COMPILE_DISABLE="1")
    run = DryRun(Layout(int(replicas), int(shards), int(lanes), float(window_mb) or None))
    programs.Programs(folder, print)
    read_only.protect_from_replay(folder)
    adapt_writers(is_sharded=False)
    adapt_saving()
    fake_gpu.install()
    run.install()
    hooks: dict[str, Callable[[Any], None]] = {
        "transformers.training_args": _adapt_arguments,
        "transformers.modeling_utils": _adapt_loss,
    }
    AfterImport(hooks)
    try:
        command.run(words)
    except (Exception, SystemExit) as error:
        traceback.print_exc()
        run.end(
            "its memory is unknown, since the script cannot run on fake tensors: "
            f"{words_of(error)}. Measure one step on GPUs with --stop-at 1"
        )
    run.end("its memory is unknown, since the script has ended without a backward pass")
