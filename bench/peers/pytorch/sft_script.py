"""TRL's side of bench_finetune.py, and the judge of both sides' models.

sft_script.py train JOB_AS_JSON FOLDER    fine-tunes, and saves the model or the adapter
sft_script.py loss JOB_AS_JSON FOLDER     prints the validation loss of what is saved there
"""

# mypy: allow-untyped-calls
from __future__ import annotations

import json
import sys
import tempfile
from typing import Any

import datasets
import peft
import torch
import transformers
from trl.trainer.sft_config import SFTConfig
from trl.trainer.sft_trainer import SFTTrainer

action, job, folder = sys.argv[1], json.loads(sys.argv[2]), sys.argv[3]
torch.set_num_threads(2)
transformers.set_seed(job["seed"])  # for the adapters


def trainer(model: Any, scratch: str, lora: Any = None) -> Any:
    """Packing is on and activation checkpointing off, which is fastest on CPUs."""
    arguments = SFTConfig(
        scratch,
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        packing=True,
        eval_packing=action == "train",
        max_length=job["length"],
        per_device_train_batch_size=job["sequences"],
        per_device_eval_batch_size=1000,  # so the loss is a mean over all tokens
        num_train_epochs=job["epochs"],
        learning_rate=job["learning_rate"],
        seed=job["seed"],
        optim="adamw_torch_fused",
        save_strategy="no",
        disable_tqdm=True,
        report_to="none",
    )
    files = {split: job[split] for split in ("train", "validation")}
    data = datasets.load_dataset("json", data_files=files, cache_dir=scratch)
    return SFTTrainer(
        model,
        arguments,
        train_dataset=data["train"],
        eval_dataset=data["validation"],
        processing_class=transformers.AutoTokenizer.from_pretrained(job["model"]),
        peft_config=lora,
    )


with tempfile.TemporaryDirectory() as scratch:
    source = job["model"] if action == "train" or job["rank"] else folder
    model: Any = transformers.AutoModelForCausalLM.from_pretrained(source, dtype="float32")
    if action == "train":
        lora = peft.LoraConfig(
            r=job["rank"], lora_alpha=2 * job["rank"], target_modules="all-linear"
        )
        training = trainer(model, scratch, lora if job["rank"] else None)
        training.train()
        training.save_model(folder)
    else:
        model = peft.PeftModel.from_pretrained(model, folder) if job["rank"] else model
        print(trainer(model, scratch).evaluate()["eval_loss"])
