"""DPO with LoRA teaches SmolLM2 to prefer short answers. It is an ordinary TRL script:

teson launch --replicas 2 trl_dpo.py
"""

# mypy: disable-error-code="attr-defined, arg-type"
import sys

import datasets
import peft
import trl

pairs = datasets.Dataset.from_list(
    [
        {
            "prompt": f"Q: What is {a} plus {b}?\nA:",
            "chosen": f" It's {a + b}!",
            "rejected": f" {a} plus {b} is {a + b}.",
        }
        for a in range(1, 9)
        for b in range(1, 9)
    ]
).train_test_split(16, seed=0)
arguments = trl.DPOConfig(
    sys.argv[1] if len(sys.argv) > 1 else "dpo-model",
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    max_steps=8,
    learning_rate=5e-4,
    bf16=False,
    activation_checkpointing=False,
    logging_steps=2,
    eval_strategy="epoch",
    eval_on_start=True,
)
trainer = trl.DPOTrainer(
    "HuggingFaceTB/SmolLM2-135M-Instruct",
    args=arguments,
    train_dataset=pairs["train"],
    eval_dataset=pairs["test"],
    peft_config=peft.LoraConfig(r=8, lora_dropout=0.05),
)
trainer.train()
trainer.save_model()
trainer.save_state()
