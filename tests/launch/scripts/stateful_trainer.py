"""Trainer scripts with state in unusual places, one kind for each argument."""

import hashlib
import os
import random
import sys

import tokenizers
import torch
import transformers
from transformers.trainer_utils import get_last_checkpoint

torch.multiprocessing.set_start_method("fork")  # The script has no guard for `__main__`.
kinds = sys.argv[1:]
transformers.set_seed(1)
words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(n): n for n in range(20)}, "2"))
tokenizer = transformers.PreTrainedTokenizerFast(
    tokenizer_object=words, pad_token="0", mask_token="1"
)
rows = [{"input_ids": row} for row in torch.randint(3, 20, (40, 16)).tolist()]
calls = {"count": 0}


class Model(torch.nn.Embedding):
    def forward(self, input_ids, labels, attention_mask=None):
        logits = super().forward(input_ids)
        return {"loss": torch.nn.functional.cross_entropy(logits.mT, labels), "logits": logits}


class Stream(torch.utils.data.IterableDataset):
    def __init__(self):
        self.draw = random.Random(2)

    def __iter__(self):
        return iter(self.draw.sample(rows, len(rows)))


class Callback(transformers.TrainerCallback):
    def on_train_begin(self, *_, model, **__):
        self.average = [model.weight.detach().clone()]
        self.pairs = [(self.average[0], model.weight)]

    def on_epoch_end(self, *_, **__):
        if "curriculum" in kinds:
            collator.mlm_probability += 0.1

    def on_step_end(self, args, state, *_, **__):
        for slow, fast in self.pairs:
            slow.lerp_(fast.detach(), 0.1)
        if "settings" in kinds and state.global_step == 2:
            args.max_grad_norm = 0.01
        if "by_identity" in kinds:
            model = trainer.model
            if state.global_step == 1:
                self.tables = {model: torch.zeros(())}, {model.weight: 0}
            self.tables[0][model] += 1
            self.tables[1][model.weight] += 2
            self.average[0] += self.tables[0][model] * self.tables[1][model.weight]
        calls["count"] += "global" in kinds


class Subclass(transformers.Trainer):
    def get_batch_samples(self, batches, *others):
        return super().get_batch_samples(map(self.relabel, batches), *others)

    def relabel(self, batch):
        if "on_policy" in kinds and random.random() < 0.7:
            batch["labels"] = self.model(**batch)["logits"].argmax(-1).roll(1, 1)
        return batch

    def compute_loss(self, *arguments, **keywords):
        loss = super().compute_loss(*arguments, **keywords)
        return self.heads["a"](loss[None])[0].square() if self.model.training else loss


os.makedirs("out", exist_ok=True)
arguments = transformers.TrainingArguments(
    "out",
    max_steps=16,
    learning_rate=0.1,
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    eval_strategy="steps",
    eval_steps=2,
    save_steps=4,
    load_best_model_at_end="best" in kinds,
    dataloader_num_workers=int("workers" in kinds),
    dataloader_persistent_workers="persistent" in kinds,
    use_cpu=True,
    disable_tqdm=True,
)
seed = 7 if "seeded" in kinds else None
collator = transformers.DataCollatorForLanguageModeling(tokenizer, mlm_probability=0.5, seed=seed)
data, callback = Stream() if "stream" in kinds else rows, Callback()
trainer = Subclass(Model(20, 20), arguments, collator, data, rows[:8], callbacks=[callback])
trainer.heads = {"a": torch.nn.Linear(1, 1)}
weights = [trainer.model.weight, *trainer.heads["a"].parameters()]
trainer.optimizer = torch.optim.Adam(weights, 0.1)
trainer.train(get_last_checkpoint("out") if "resumes" in kinds else None)
losses = [line.get("eval_loss") for line in trainer.state.log_history]
found = [each.tolist() for each in (*weights, *callback.average)], losses
print("CALLS", calls["count"])
print("RESULT", hashlib.sha256(repr(found).encode()).hexdigest())
