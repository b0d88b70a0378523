"""An ordinary Trainer script for bench_launch.py, which runs it under torchrun and `teson launch`.

    trainer_script.py FOLDER STEPS SAVE_STEPS [STEP_AT_WHICH_A_WORKER_DIES ...]

It trains a Llama of 27 million parameters, and notes in FOLDER/times when each step has ended.
"""

# mypy: allow-untyped-calls
from __future__ import annotations

import os
import pathlib
import signal
import sys
import time
from typing import Any

import torch
import transformers

folder, (steps, save_steps, *kills) = pathlib.Path(sys.argv[1]), map(int, sys.argv[2:])


class Clock(transformers.TrainerCallback):
    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        mark = folder / f"killed-{state.global_step + 1}"
        if state.global_step + 1 in kills and not state.is_world_process_zero and not mark.exists():
            mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.is_world_process_zero:
            with (folder / "times").open("a") as times:
                print(state.global_step, time.monotonic(), file=times)


transformers.set_seed(0)
config = transformers.LlamaConfig(
    vocab_size=8192,
    hidden_size=512,
    intermediate_size=1408,
    num_hidden_layers=6,
    num_attention_heads=8,
)
arguments = transformers.TrainingArguments(
    str(folder),
    use_cpu=True,
    max_steps=steps,
    per_device_train_batch_size=2,
    save_strategy="steps" if save_steps else "no",
    save_steps=save_steps or steps,
    save_total_limit=2,
    ddp_find_unused_parameters=False,
    disable_tqdm=True,
    report_to="none",
)
rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(8192, (4 * steps, 256))]
trainer = transformers.Trainer(
    transformers.LlamaForCausalLM(config), arguments, train_dataset=rows, callbacks=[Clock()]
)
trainer.train(transformers.trainer_utils.get_last_checkpoint(str(folder)))
