"""TRL's SFTTrainer. Arguments: the output folder, the rate, and a checkpoint to resume from."""

import os
import sys

import datasets
import peft
import transformers
import trl

out, rate, *checkpoint = sys.argv[1:]


class NewRate(transformers.TrainerCallback):
    """A Trainer's resume restores the old rate, which a plain script must then replace itself."""

    def on_train_begin(self, args, state, control, optimizer, lr_scheduler, **_):
        for group, old in zip(optimizer.param_groups, lr_scheduler.base_lrs):
            group["lr"] *= args.learning_rate / old
        lr_scheduler.base_lrs = [args.learning_rate] * len(optimizer.param_groups)


rows = [{"prompt": f"What follows {n * n}?", "completion": f" {n * n + 1}"} for n in range(60)]
arguments = trl.SFTConfig(
    out,
    learning_rate=float(rate),
    max_steps=26,
    save_steps=20,
    logging_steps=2,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=4,
    adam_epsilon=1e-6,  # so that the rounding of a gradient near 0 does not decide its update
    use_cpu=True,
    bf16=False,
    report_to="none",
)
trainer = trl.SFTTrainer(
    "model",
    arguments,
    train_dataset=datasets.Dataset.from_list(rows),
    peft_config=peft.LoraConfig(r=2, task_type="CAUSAL_LM") if os.getenv("LORA") else None,
    callbacks=[NewRate()] * len(checkpoint),
)
trainer.train(resume_from_checkpoint=checkpoint[0] if checkpoint else None)
trainer.save_model()
