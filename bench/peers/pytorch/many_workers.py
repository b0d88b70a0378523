"""One real worker among simulated ones, for bench_launch.py.

    teson launch --replicas 1 --torchrun-ranks WORKERS many_workers.py trainer|sft STEPS

The worker takes itself for one of WORKERS replicas, and computes one item of each round. Its
native step loop also asks it for the other items, and gets copies of that item's result. It prints
its mean CPU seconds for a step, and its peak memory.
"""

# mypy: allow-untyped-calls
from __future__ import annotations

import ctypes
import gc
import json
import resource
import sys
import time
from collections.abc import Callable
from typing import Any

import datasets
import tokenizers
import torch
import transformers
from torch.optim.optimizer import register_optimizer_step_post_hook

from teson.launch import current
from teson.launch.step.quorum import Quorum

WARM_STEPS = 9  # The first steps have more checks.
ROWS = 1 << 15
TOKENS = 256
kind, steps = sys.argv[1], int(sys.argv[2])


class AmongSimulatedPeers(Quorum):
    def __init__(self, process: Any) -> None:
        super().__init__(process)
        self.replicas = self.lanes
        self.step_ends: list[float] = []
        self._result = b""

    def on_compute(self, pointer: Any) -> bytes:
        self._result = super().on_compute(pointer)
        return self._result

    def _native_callback(self, name: str) -> Callable[..., None]:
        callback = super()._native_callback(name)

        def compute(pointer: Any) -> None:
            item = pointer.contents
            if item.index == 0:
                # The first item's result would stand for the side effects of all earlier ones.
                own = type(item).from_buffer_copy(item)
                own.index = min(1, len(self._round.items) - 1)
                callback(ctypes.pointer(own))
                return
            if item.gradient:
                ctypes.memset(item.gradient, 0, torch.float32.itemsize * self._round.elements)
            self._library.teson_script_answer(self._result, len(self._result))

        return compute if name == "on_compute" else callback


def make_trainer() -> Any:
    sizes: Any = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 1}
    config = transformers.LlamaConfig(vocab_size=16, num_hidden_layers=1, **sizes)
    model = transformers.LlamaForCausalLM(config)
    settings: Any = {"max_steps": WARM_STEPS + steps, "per_device_train_batch_size": 1}
    settings |= {"use_cpu": True, "bf16": False, "save_strategy": "no", "report_to": "none"}
    ids = [number % 16 for number in range(TOKENS)]
    row = datasets.Dataset.from_dict({"input_ids": [ids], "labels": [ids]})
    rows = row.select([0] * ROWS)  # They are equal, since the peers' digests are copies.
    if kind == "trainer":
        arguments = transformers.TrainingArguments("out", **settings)
        return transformers.Trainer(model, arguments, train_dataset=rows)

    from trl.trainer.sft_config import SFTConfig
    from trl.trainer.sft_trainer import SFTTrainer

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"end": 0}, unk_token="end"))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="end")
    sft = SFTConfig("out", dataset_kwargs={"skip_prepare_dataset": True}, **settings)
    return SFTTrainer(model, sft, train_dataset=rows, processing_class=tokenizer)


def note_step(*_: object) -> None:
    workers: Any = current.runner().workers
    if workers.step == WARM_STEPS:
        gc.collect()  # The imports have made one full collection due, whatever the workers.
    workers.step_ends.append(time.process_time())


vars(current)["make_workers"] = AmongSimulatedPeers
register_optimizer_step_post_hook(note_step)
make_trainer().train()
ends = vars(current.runner().workers)["step_ends"]
figures = {
    "step_cpu_s": (ends[-1] - ends[WARM_STEPS - 1]) / steps,
    "peak_bytes": 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss,
}
print("FIGURES", json.dumps(figures))
