"""`python -m teson.bench.trainer FOLDER JSON`: an ordinary Trainer script for a workload."""

from __future__ import annotations

import contextlib
import importlib
from typing import Any

import torch

from teson.bench.workload import StepClock, Workload, arguments, take_turn

hf: Any = importlib.import_module("transformers")
_ROWS = 64


class _Timer(hf.TrainerCallback):  # type: ignore[misc]
    def __init__(self, clock: StepClock) -> None:
        self._end_step = clock.end_step

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self._end_step()


def _rows(workload: Workload) -> list[dict[str, torch.Tensor]]:
    """Padded rows are between half and completely full."""
    length, rows = workload.length, []
    for index, ids in enumerate(torch.randint(workload.shape[-1] // 8, (_ROWS, length))):
        padding = index * length // (2 * _ROWS) if "padded" in workload.features else 0
        mask = torch.arange(length) < length - padding
        labels = ids.masked_fill(~mask, -100)
        rows.append(dict(input_ids=ids, attention_mask=mask.long(), labels=labels))
    return rows * 100


def main() -> None:
    folder, workload = arguments()
    has = workload.features
    trainer_class, _ = hf.Trainer, hf.LlamaForCausalLM  # Their imports need no turn.
    peft = importlib.import_module("peft") if "lora" in has else None
    with take_turn(folder) if workload.ranks == 1 else contextlib.nullcontext():
        options = hf.TrainingArguments(
            folder,
            per_device_train_batch_size=workload.sequences,
            gradient_accumulation_steps=workload.accumulation,
            max_steps=workload.steps,
            bf16=workload.is_bf16,
            gradient_checkpointing="checkpointing" in has,
            torch_compile="compile" in has,
            use_liger_kernel="liger" in has,
            fsdp=workload.on_gpus and workload.ranks > 1 or None,
            fsdp_config={"version": 2},
            use_cpu=not workload.on_gpus,
            save_strategy="no",
            report_to=[],
        )
        if workload.on_gpus and options.device.type != "cuda":
            raise SystemExit("this Python's torch finds no GPU")
        hf.set_seed(0)
        with options.device:
            model = workload.llama()
        if peft:
            adapters = peft.LoraConfig(r=16, target_modules="all-linear", task_type="CAUSAL_LM")
            model = peft.get_peft_model(model.bfloat16(), adapters)
        timer = _Timer(StepClock(folder, workload))
        trainer_class(model, options, train_dataset=_rows(workload), callbacks=[timer]).train()


if __name__ == "__main__":
    main()
