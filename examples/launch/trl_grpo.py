"""GRPO with LoRA teaches SmolLM2 to answer in digits. It is an ordinary TRL script:

teson launch --replicas 2 trl_grpo.py
"""

# mypy: disable-error-code="attr-defined, arg-type"
import sys

import datasets
import peft
import trl


def share_of_digits(completions: list[str], **_: object) -> list[float]:
    return [sum(map(str.isdigit, text)) / max(len(text), 1) for text in completions]


things = ["legs", "wheels", "sides", "eyes", "doors", "rooms"]
owners = ["a cat", "a car", "a box", "a fly", "a bus", "a hut", "a ship"]
prompts = datasets.Dataset.from_list(
    [{"prompt": f"How many {thing} has {owner}?"} for thing in things for owner in owners]
).train_test_split(6, seed=0)
arguments = trl.GRPOConfig(
    sys.argv[1] if len(sys.argv) > 1 else "grpo-model",
    per_device_train_batch_size=8,
    gradient_accumulation_steps=2,
    num_generations=8,
    max_completion_length=5,
    max_steps=10,
    learning_rate=2e-3,
    bf16=False,
    activation_checkpointing=False,
    logging_steps=2,
    eval_strategy="epoch",
    eval_on_start=True,
)
trainer = trl.GRPOTrainer(
    "HuggingFaceTB/SmolLM2-135M-Instruct",
    reward_funcs=share_of_digits,
    args=arguments,
    train_dataset=prompts["train"],
    eval_dataset=prompts["test"],
    peft_config=peft.LoraConfig(r=8, target_modules="all-linear"),
)
trainer.train()
trainer.save_model()
trainer.save_state()
