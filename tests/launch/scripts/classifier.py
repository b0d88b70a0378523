"""A Trainer script that knows nothing of Tesón. Arguments: its output folder, and then options."""

import json
import os
import sys

import torch
import transformers

torch.multiprocessing.set_start_method("fork")  # The script has no guard for `__main__`.
out, *options = sys.argv[1:]
transformers.set_seed(3)
ids = torch.randint(1, 50, (150, 12))
rows = [{"input_ids": row, "labels": int(row[0] > 24)} for row in ids]
config = transformers.BertConfig(
    vocab_size=50,
    hidden_size=16,
    num_hidden_layers=1,
    num_attention_heads=2,
    intermediate_size=32,
    hidden_dropout_prob=0.1 * ("random" in options),
    attention_probs_dropout_prob=0,
)
model = transformers.BertForSequenceClassification(config)
if "lora" in options:
    import peft

    model = peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS", r=2))


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(rows[:108])


def collate(samples):
    batch = transformers.default_data_collator(samples)
    if "random" in options:
        batch["input_ids"] *= torch.rand(batch["input_ids"].shape) > 0.1
    return batch


class Tracker(transformers.TrainerCallback):
    """It was written for one process, and so does not ask for its rank."""

    def __init__(self):
        self.lines = 0

    def on_log(self, args, state, control, logs, **_):
        self.lines += 1
        with open(f"{out}/lines.jsonl", "a") as file:
            print(json.dumps({"line": self.lines, "step": state.global_step, **logs}), file=file)


class Subclass(transformers.Trainer):
    def __init__(self, **arguments):
        super().__init__(**arguments)
        self.seen, self.margins = 0, []
        if "even" in options:  # The mean below is then scaled alike for any number of ranks.
            self.model_accepts_loss_kwargs = False

    def compute_loss(self, model, inputs, return_outputs=False, **_):
        outputs = model(**inputs)
        if model.training:
            self.seen += len(inputs["labels"])
            self.margins.append(outputs.logits.diff().abs().mean().item())
        return (outputs.loss, outputs) if return_outputs else outputs.loss

    def log(self, logs, *others):
        if "loss" in logs:
            logs |= {"seen": self.seen, "margin": sum(self.margins) / len(self.margins)}
            self.margins.clear()
        super().log(logs, *others)


def accuracy(prediction):
    return {"accuracy": (prediction.predictions == prediction.label_ids).mean()}


arguments = transformers.TrainingArguments(
    out,
    use_cpu=True,
    per_device_train_batch_size=4,
    per_device_eval_batch_size=8,
    gradient_accumulation_steps=int(os.environ.get("ACCUMULATION", "4")),
    max_steps=18,
    learning_rate=0.02,
    warmup_steps=2,
    logging_steps=2,
    eval_strategy="steps",
    eval_steps=3,
    eval_on_start=True,
    save_steps=3,
    save_total_limit=2,
    load_best_model_at_end=True,
    dataloader_num_workers=int("workers" in options),
    report_to=[name for name in ("tensorboard", "mlflow", "wandb") if name in options],
    bf16="bf16" in options,
)
stopping = transformers.EarlyStoppingCallback(2 if "stops_early" in options else 99, 0.05)
trainer = Subclass(
    model=model,
    args=arguments,
    train_dataset=Stream() if "stream" in options else rows[: 96 if "even" in options else 108],
    eval_dataset=rows[108 : 140 if "even" in options else None],
    data_collator=collate,
    compute_metrics=accuracy,
    preprocess_logits_for_metrics=lambda logits, _: logits.argmax(-1),
    callbacks=[Tracker(), stopping],
)
result = trainer.train()
print(f"trained for {result.global_step} steps")
trainer.evaluate(metric_key_prefix="best")
trainer.save_metrics("train", result.metrics)
model.save_pretrained(f"{out}/final")
