"""Data sets of text or conversations as `data=` of `teson.train`."""

import json
import os
import sys

from support import TESON, main, need, says, turns, write_lines

torch, datasets = map(need, ("torch", "datasets"))
sys.path.insert(0, str(TESON.parents[1] / "python"))
teson = need("teson")
batches, calling, layout = (
    need(f"teson.models.{name}") for name in ("batches", "calling", "export.batch_layout")
)
InputError = batches.InputError

SMALL = {"data.vocabulary": 300, "train.evaluate_batches": 1, "batch.lanes": 1}
BUILT_IN = {"model.layers": 1, "model.hidden": 32, "model.heads": 2, "model.kv_heads": 2}
TEXTS = [{"text": f"Lamp {n} is lit. " * 9, "score": n / 2} for n in range(24)]
CHATS = [{"messages": turns(f"Say {n}.", f"{n}.")} for n in range(24)]
for number, arguments in enumerate([{"day": 3}, {"ship": "Pinta"}]):
    call = {"type": "function", "function": {"name": "tide", "arguments": arguments}}
    CHATS[number]["messages"][1]["tool_calls"] = [call]
PAIRS = [{"prompt": f"{n} + 1 =", "completion": f" {n + 1}"} for n in range(24)]
TOKENIZED = [{"input_ids": [n, n + 1], "text": "lamp " * 900, **CHATS[n]} for n in range(24)]


def chats():
    return datasets.Dataset.from_list(CHATS)


def tokenized():
    return datasets.Dataset.from_list(TOKENIZED)


class Bigram(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.table = torch.nn.Embedding(300, 300)

    def forward(self, input_ids, targets):
        logits = self.table(input_ids).flatten(0, 1)
        return torch.nn.functional.cross_entropy(logits, targets.flatten())


class Reader(torch.nn.Linear):
    def __init__(self):
        super().__init__(1, 1)

    def forward(self, text, score):
        lengths = torch.tensor([[float(len(each))] for each in text])
        return (super().forward(lengths)[:, 0] - score.float()).square().mean()


def stack(samples):
    return {key: torch.tensor([sample[key] for sample in samples]) for key in samples[0]}


def count_letters(samples):
    return torch.tensor([len(sample["text"]) for sample in samples])


def raises(kind, function, *parts):
    try:
        function()
    except kind as error:
        return says(str(error), *parts)
    raise AssertionError(f"expected a {kind.__name__}")


def records_train_as_their_file_does_and_resume(case):
    os.chdir(case.folder)

    def train(folder, data, steps, **more):
        settings = {**SMALL, **BUILT_IN, "optimizer.min_ratio": 1}
        sizes = {"steps": steps, "batch_size": 4, "sequence_length": 128}
        return teson.train(settings=settings, data=data, run_dir=folder, **sizes, **more)

    file, held_out = write_lines(case.folder / "a", CHATS), write_lines(case.folder / "b", PAIRS)
    expected = train("file", file, 2, validation=held_out)
    validation = datasets.Dataset.from_list(PAIRS)
    train("run", chats, 1, validation=validation, start_anew=True)
    changed = chats().select(range(23, -1, -1))
    raises(RuntimeError, lambda: train("run", changed, 2, validation=validation), "have changed")
    found = train("run", chats(), 2, validation=validation)
    for key in ("weights_sha256", "val_loss"):
        assert found[key] == expected[key] is not None, key
    kept = (case.folder / "run/dataset_records/train.jsonl").read_text().splitlines()
    assert [*map(json.loads, kept)] == CHATS


texts = datasets.Dataset.from_list(TEXTS).with_format("torch")


def an_own_module_gets_tokens_unless_it_takes_the_text(case):
    os.chdir(case.folder)
    options = {"steps": 2, "batch_size": 2, "debug": True}
    hashes = [
        teson.train(Bigram, SMALL, data=data, sequence_length=8, **options)["weights_sha256"]
        for data in (texts, write_lines(case.folder / "texts.jsonl", TEXTS))
    ]
    assert hashes[0] == hashes[1] and not (case.folder / "runs").exists()
    assert teson.train(Reader, {"batch.lanes": 1}, data=texts, **options)["steps"] == 2


def text_beside_tokens_is_dropped_unless_the_collator_reads_it(case):
    def first_batch(dataset, collate, module="teson.hf:causal_lm"):
        keys = ["model.loss", "data.function", "data.validation_dataset", "data.dataset_size"]
        ones = ["batch.lanes", "batch.microbatches", "train.evaluate_batches", "train.seed"]
        settings = {**dict.fromkeys(keys), **dict.fromkeys(ones, 1), "batch.sequences": 24}
        settings |= {"data.dataset": f"__main__:{dataset}", "data.validation_fraction": 0}
        settings |= {"data.collate": collate and f"__main__:{collate}", "model.module": module}
        return batches.DatasetBatches(settings).training(0, 0, 0)

    batch = first_batch("tokenized", "stack")
    assert list(batch) == ["input_ids"] and sorted(batch["input_ids"][:, 0]) == [*range(24)]
    assert list(first_batch("tokenized", None)) == ["input_ids"]
    assert first_batch("tokenized", "count_letters").tolist() == [4500] * 24
    raises(InputError, lambda: first_batch("chats", None), "['messages']", "data.corpus")

    forward = calling.Forward(Bigram())
    raw = {"text": [row["text"] for row in TOKENIZED]}
    assert batches.without_unread_text({**raw, "input_ids": 1}, forward) == {"input_ids": 1}
    raises(InputError, lambda: batches.without_unread_text(raw, forward), "['text']", "data.corpus")
    assert len(need("teson.common.problems").words_of(KeyError(raw))) < 1000
    assert len(layout.signature(raw)) < 100
    assert layout.signature(raw) != layout.signature({"text": raw["text"][1:]})


if __name__ == "__main__":
    main(
        records_train_as_their_file_does_and_resume,
        an_own_module_gets_tokens_unless_it_takes_the_text,
        text_beside_tokens_is_dropped_unless_the_collator_reads_it,
    )
