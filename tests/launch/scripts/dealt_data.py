"""A Trainer whose data set counts its loads. The arguments choose the data set and the collator.

An epoch has 48 batches, and the loss is divided by `num_items_in_batch`.
"""

import json
import os
import random
import sys

import torch
import transformers

torch.multiprocessing.set_start_method("fork")  # The script has no guard for `__main__`.
kinds = set(sys.argv[1:])
if "VERSION" in os.environ:
    from teson.launch.step.rounds import Version

    Version.LATEST = int(os.environ["VERSION"])
meter = {"ids": 0, "passes": 0}
tally = os.open(f"loads.{os.getpid()}", os.O_WRONLY | os.O_CREAT)


def row(index):
    ids = (torch.arange(8) * index + index // 3) % 16
    labels = ids.roll(1)
    labels[: index % 5] = -100
    return {"input_ids": ids, "attention_mask": (labels >= 0).long(), "labels": labels}


class Rows(torch.utils.data.Dataset):
    def __init__(self, size):
        self.size = size
        self.cache = {}
        self.reads = 0

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        os.write(tally, b".")
        self.reads += 1
        if "augmented" in kinds:
            index += random.randrange(3)
        if "unrepeatable" in kinds:
            index += os.urandom(1)[0]
        if "threshold" in kinds:
            index += self.reads > 100
        if "flaky" in kinds and not os.path.exists(f"read.{index}"):  # A first read fails.
            os.mkdir(f"read.{index}")
            index += index % 16 == 9
        return self.cache.setdefault(index, row(index))


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        if "reusing" in kinds:
            return self.reusing()
        return map(row, range(400))

    def reusing(self):
        buffers = [row(0) for _ in range(4)]
        for index in range(400):
            for name, value in row(index).items():
                buffers[index % 4][name].copy_(value)
            yield buffers[index % 4]


class Collator:
    def __init__(self):
        self.shown = 8
        self.previous = []

    def __call__(self, rows):
        if "stream" in kinds and trainer.is_in_train:
            os.write(tally, b"." * len(rows))
        if "carrying" in kinds:
            rows, self.previous[:] = rows + self.previous, rows[-1:]
        batch = torch.utils.data.default_collate(rows)
        if "teaching" in kinds:
            batch["labels"] = trainer.model(**batch)["logits"].argmax(-1).roll(1, 1)
        batch["input_ids"][:, self.shown :] = 0
        return batch


class Schedule(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        collator.shown = 1 + state.global_step % 7


class Model(torch.nn.Sequential):
    main_input_name = "input_ids"

    def num_parameters(self, exclude_embeddings):
        return 100

    def forward(self, input_ids, attention_mask, labels, num_items_in_batch=None, **_):
        if "metered" in kinds:
            meter["ids"] += int(input_ids.sum())
            meter["passes"] += 1
        logits = super().forward(input_ids)
        total = torch.nn.functional.cross_entropy(
            logits.flatten(0, 1), labels.flatten(), reduction="sum"
        )
        return {"loss": total / (num_items_in_batch or labels.numel()), "logits": logits}


class Loader(torch.utils.data.DataLoader):
    def __iter__(self):
        return super().__iter__()


class SmallBatches(torch.utils.data.DataLoader):
    def __init__(self, dataset, **options):
        super().__init__(dataset, **options | {"batch_size": 4})


class OwnLoaders(transformers.Trainer):
    """Accelerate skips this loader's batches by making a plain DataLoader."""

    def get_train_dataloader(self):
        cls = SmallBatches if "constructor" in kinds else Loader
        return cls(self.train_dataset, batch_size=4, collate_fn=self.data_collator)


def count_correct(prediction):
    return {"correct": int((prediction.predictions.argmax(-1) == prediction.label_ids).sum())}


torch.manual_seed(0)
collator = Collator()
arguments = transformers.TrainingArguments(
    "out",
    max_steps=int(os.environ.get("STEPS", "12")),
    learning_rate=0.03,
    per_device_train_batch_size=4,
    per_device_eval_batch_size=4,
    gradient_accumulation_steps=int(os.environ.get("MICROBATCHES", "8")),
    dataloader_num_workers=2 * ("workers" in kinds),
    dataloader_persistent_workers="persistent" in kinds,
    include_num_input_tokens_seen="non_padding",
    remove_unused_columns=False,
    logging_steps=1,
    save_strategy="no",
    report_to="none",
    use_cpu="gpu" not in kinds,
)
trainer = (OwnLoaders if "subclass" in kinds else transformers.Trainer)(
    Model(torch.nn.Embedding(16, 8), torch.nn.Linear(8, 16)),
    arguments,
    collator,
    Stream() if "stream" in kinds else Rows(192),
    compute_metrics=count_correct,
    callbacks=[Schedule()] * ("schedule" in kinds),
)
trainer.train()
trainer.evaluate(Rows(94))
print("RESULT", json.dumps(trainer.state.log_history))
