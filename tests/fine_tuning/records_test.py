"""Data sets of text or conversations as `data=` of `teson.train`."""

import json
import os

import pytest
import reference
from preparing import need, says, turns, write_lines

pytestmark = pytest.mark.one_process

torch, datasets = map(need, ("torch", "datasets"))
teson = need("teson")
batches, calling, layout = (
    need(f"teson.training.models.{name}") for name in ("batches", "calling", "export.batch_layout")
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
need("peft")
OPTIONS = {"init_from": "base", "lora": 2, "steps": 2, "batch_size": 2}
ONE_LANE = {"batch.lanes": 1}
plain_chats = datasets.Dataset.from_list(CHATS[2:])
with_text = datasets.Dataset.from_list(
    [{"input_ids": [*range(9, 12 + n % 3)], "text": f"Lamp {n}."} for n in range(24)]
)
without_text = with_text.remove_columns("text")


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


@pytest.mark.slow
def test_records_train_as_their_file_does_and_resume(case):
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


@pytest.mark.slow
def test_an_own_module_gets_tokens_unless_it_takes_the_text(case):
    os.chdir(case.folder)
    options = {"steps": 2, "batch_size": 2, "debug": True}
    hashes = [
        teson.train(Bigram, SMALL, data=data, sequence_length=8, **options)["weights_sha256"]
        for data in (texts, write_lines(case.folder / "texts.jsonl", TEXTS))
    ]
    assert hashes[0] == hashes[1] and not (case.folder / "runs").exists()
    assert teson.train(Reader, {"batch.lanes": 1}, data=texts, **options)["steps"] == 2


@pytest.mark.slow
def test_text_beside_tokens_is_dropped_unless_the_collator_reads_it(case):
    def first_batch(dataset, collate, module="teson.hf:causal_lm"):
        keys = ["model.loss", "data.function", "data.validation_dataset", "data.dataset_size"]
        ones = ["batch.lanes", "batch.microbatches", "train.evaluate_batches", "train.seed"]
        settings = {**dict.fromkeys(keys), **dict.fromkeys(ones, 1), "batch.sequences": 24}
        settings |= {"data.dataset": f"{__name__}:{dataset}", "data.validation_fraction": 0}
        settings |= {"data.collate": collate and f"{__name__}:{collate}", "model.module": module}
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


def collate(samples):
    tokenizer = reference.transformers.AutoTokenizer.from_pretrained("base")
    tokenizer.pad_token = tokenizer.eos_token
    return reference.transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)(samples)


@pytest.mark.soak
def test_lora_trains_on_conversations_as_on_their_file(case, monkeypatch):
    os.chdir(case.folder)
    reference.save_model(case.folder / "base")
    options = {**OPTIONS, "sequence_length": 64, "settings": {**ONE_LANE, "train.route": "hooks"}}
    file = write_lines(case.folder / "chats.jsonl", CHATS[2:])
    expected = teson.train(data=file, debug=True, **options)["weights_sha256"]
    for debug in (False, True):
        assert teson.train(data=plain_chats, debug=debug, **options)["weights_sha256"] == expected
    options["settings"]["data.dataset"] = f"{__file__}:plain_chats"
    monkeypatch.setenv(
        "PYTHONPATH", need("teson.training.naming").import_path()
    )  # for this file's imports
    raises(RuntimeError, lambda: teson.train(run_dir="raw", **options), "messages", "data.corpus")


@pytest.mark.soak
def test_a_leftover_column_does_not_reach_the_collator_of_transformers(case):
    os.chdir(case.folder)
    reference.save_model(case.folder / "base")
    options = {**OPTIONS, "settings": ONE_LANE, "collate": collate, "debug": True}
    found, expected = (teson.train(data=data, **options) for data in (with_text, without_text))
    assert found["weights_sha256"] == expected["weights_sha256"]
