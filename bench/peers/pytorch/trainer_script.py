"""An ordinary Trainer script for bench_launch.py, which runs it under torchrun and `teson launch`.

    trainer_script.py FOLDER STEPS SAVE_STEPS [STEP_AT_WHICH_A_WORKER_DIES ...]

It trains a Llama of 27 million parameters, or else the model in FOLDER/base, which torchrun
shards with FSDP2 if BENCH_FSDP=1. It notes in FOLDER/times when each step has ended. For each
worker, FOLDER/peaks has the most memory, and FOLDER/first_steps the CPU seconds until the first
step's end. BENCH_COMPILE=1 compiles the model.
"""

# mypy: allow-untyped-calls
from __future__ import annotations

import os
import pathlib
import resource
import signal
import sys
import time
from typing import Any

import torch
import transformers
from transformers.distributed.configuration_utils import DistributedConfig

folder, (steps, save_steps, *kills) = pathlib.Path(sys.argv[1]), map(int, sys.argv[2:])
sequences, length = 2, 256


class Clock(transformers.TrainerCallback):
    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        mark = folder / f"killed-{state.global_step + 1}"
        if state.global_step + 1 in kills and not state.is_world_process_zero and not mark.exists():
            mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step == 1:
            with (folder / "first_steps").open("a") as first_steps:
                print(sum(os.times()[:4]), file=first_steps)  # with the C++ compiler's
        if state.is_world_process_zero:
            with (folder / "times").open("a") as times:
                print(state.global_step, time.monotonic(), file=times)


def make_model() -> Any:
    if (base := folder / "base").exists():
        options = {}
        if os.environ.get("BENCH_FSDP") == "1" and (size := os.environ.get("WORLD_SIZE")):
            options["distributed_config"] = DistributedConfig(fsdp_size=int(size))
        return transformers.AutoModelForCausalLM.from_pretrained(base, **options)
    sizes: Any = {"vocab_size": 8192, "hidden_size": 512, "intermediate_size": 1408}
    return transformers.LlamaForCausalLM(
        transformers.LlamaConfig(**sizes, num_hidden_layers=6, num_attention_heads=8)
    )


transformers.set_seed(0)
arguments = transformers.TrainingArguments(
    str(folder),
    use_cpu=True,
    max_steps=steps,
    per_device_train_batch_size=sequences,
    torch_compile=os.environ.get("BENCH_COMPILE") == "1",
    save_strategy="steps" if save_steps else "no",
    save_steps=save_steps or steps,
    save_total_limit=2,
    ddp_find_unused_parameters=False,
    disable_tqdm=True,
    report_to="none",
)
rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(8192, (4 * steps, length))]
trainer = transformers.Trainer(make_model(), arguments, train_dataset=rows, callbacks=[Clock()])
trainer.train(transformers.trainer_utils.get_last_checkpoint(str(folder)))
with (folder / "peaks").open("a") as peaks:
    print(1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss, file=peaks)
