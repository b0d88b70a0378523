"""trl_job.py sft|dpo|grpo [TRACKER...]: TRL with LoRA, on the files of launch/chat_model.py."""

import sys

import datasets
import peft
import trl

kind, *trackers = sys.argv[1:]
options = dict(max_steps=6, per_device_train_batch_size=2, gradient_accumulation_steps=2)
options |= dict(learning_rate=1e-2, use_cpu=True, bf16=False, logging_steps=1, disable_tqdm=True)
options |= dict(report_to=trackers, save_steps=3)
file = "chats.jsonl" if kind == "sft" else "pairs.jsonl"
rows = datasets.Dataset.from_json(file, cache_dir="cache")
more = {}
if kind == "grpo":
    options |= dict(num_generations=2, max_completion_length=4)
    more["reward_funcs"] = lambda completions, **_: [sum(map(ord, x)) % 7.0 for x in completions]
trainer = getattr(trl, f"{kind.upper()}Trainer")(
    "model",
    args=getattr(trl, f"{kind.upper()}Config")("out", **options),
    train_dataset=rows,
    peft_config=peft.LoraConfig(r=4, lora_dropout=0.1),
    **more,
)
trainer.train()
trainer.save_model()
