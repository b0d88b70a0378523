"""Opens its own W&B and MLflow runs, reports to TensorBoard too, and pushes to the Hub."""

import os

import mlflow
import transformers
import wandb
from tiny_trainer import die_at, make

is_main = int(os.environ.get("RANK", 0)) == 0
if is_main:
    run = wandb.init(project="test")
with mlflow.start_run():
    trainer = make(
        report_to=["wandb", "mlflow", "tensorboard"], push_to_hub=True, hub_strategy="end"
    )
    trainer.train()
    mlflow.log_metric("final", 1)
if is_main:
    run.log({"final": 1})
    run.finish()
assert "/me/out/commit/" in trainer.push_to_hub()
model = transformers.AutoModelForCausalLM.from_pretrained("model")
upload = model._upload_modified_files
model._upload_modified_files = lambda *given, **named: die_at("upload") or upload(*given, **named)
model.push_to_hub("me/chat")
