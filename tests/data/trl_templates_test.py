"""Every chat template of the installed TRL, TRL's own labels, and the limits of templates."""

import json

import pytest
import reference
import twins
from byte_model import PLAIN, save
from greedy_templates import LOOP, assert_refused
from preparing import documents, job, need, prepare, says, teson, turns, write_lines

pytestmark = pytest.mark.soak

trl, datasets = need("trl"), need("datasets")
datasets.disable_progress_bars()
MODEL = {"data.tokenizer": "model"}


def test_masks_equal_those_of_the_training_twins():
    seen = set().union(*map(twins.check, twins.originals()))
    assert seen == set(twins.REMAINING), f"no longer differ: {set(twins.REMAINING) - seen}"


def test_all_tokens_are_the_labels_of_the_sft_trainer(case):
    chats = [record for name, record in twins.conversations().items() if "thinking" not in name]
    pairs = [
        {"prompt": chat["messages"][:1], "completion": chat["messages"][1:], "tools": chat["tools"]}
        for chat in chats
        if chat["messages"][0]["role"] == "user"
    ]
    reference.save_model(case.folder / "model", "qwen3")
    reference.save_tokenizer(case.folder / "model", "qwen3", twins.Model("qwen3").source)
    options = trl.SFTConfig(str(case.folder), use_cpu=True, bf16=False, max_length=None)
    for records in (chats, pairs):
        corpus = write_lines(case.folder / "chat.jsonl", records)
        table = datasets.Dataset.from_list(records, on_mixed_types="use_json")
        trainer = trl.SFTTrainer(str(case.folder / "model"), options, train_dataset=table)
        expected = [(r["input_ids"], [-100, *r["labels"][1:]]) for r in trainer.train_dataset]
        rows, _ = prepare(case, corpus, {**MODEL, "data.assistant_only_loss": False})
        reference.assert_same_documents(rows, expected, trainer.processing_class)


def test_tables_of_datasets_give_the_tokens_of_json_lines(case):
    save(case, None, ["<eos>"], [])
    records = list(twins.conversations().values())
    for number, record in enumerate(records):
        record.pop("chat_template_kwargs", None)
        record["tools"] = [{"name": "f", "parameters": {f"p{number}": {"default": None}}}]
    corpus = write_lines(case.folder / "chat.jsonl", records)
    cache = str(case.folder / "cache")
    table = datasets.Dataset.from_json(corpus, cache_dir=cache)
    assert "arrow.json" in str(table.data.schema)
    table.to_parquet(case.folder / "chat.parquet")
    table.save_to_disk(case.folder / "saved")
    expected = documents(prepare(case, corpus, MODEL)[0])
    for name in ("chat.parquet", "saved"):
        assert documents(prepare(case, name, MODEL)[0]) == expected, name


def test_greedy_templates_are_refused(case):
    def nested(name: str) -> str:
        step = "{% for _ in range(99) %}{% set X.v = [X.v, X.v] %}{% endfor %}"
        return ("{% set X = namespace(v=[]) %}" + step).replace("X", name)

    twice = "{% macro f(n) %}{% if n %}{{ f(n - 1) }}{{ f(n - 1) }}{% endif %}{% endmacro %}"
    double = "{% for _ in range(99) %}{% set n.v = n.v + n.v %}{% endfor %}"
    for source, limit in [
        ("{{ 9 ** (9 ** 9) }}", "CPU time"),
        ("{{ 9 ** (9 ** (8 + messages | length)) }}", "CPU time"),
        (twice + "{{ f(99) }}", "CPU time"),
        (nested("a") + nested("b") + "{{ a.v == b.v }}", "CPU time"),  # one call of C
        ("{% macro f() %}{{ f() }}{% endmacro %}{{ f() }}", "recursion"),
        ("{% set n = namespace(v='a') %}" + double, "MiB"),
        ("{{ 'a' | center(10**10) }}", "MiB"),
        ("{{ [0] * 10**9 }}", "MiB"),
    ]:
        assert_refused(case, source, limit)


def test_training_and_chat_have_the_same_limits(case):
    reference.save_model(case.folder / "model", "qwen3")
    reference.save_tokenizer(case.folder / "model", "qwen3", LOOP + PLAIN)
    corpus = write_lines(case.folder / "chat.jsonl", [turns("q", "a")])
    path = job(case, {"data.corpus": corpus, "train.init_from": "model"})
    for words in (["train", path], ["generate", "model", "--chat", "q"]):
        says(teson(case, *words, status=2).stderr, "the chat template exceeds its limit")


def test_the_longest_conversations_are_within_the_limits(case):
    model = twins.Model("gemma4_v10")  # it scans all later messages for each message
    save(case, model.source, model.stops, sorted(model.special))
    many = {
        "messages": turns(*map(str, range(1200))),
        "chat_template_kwargs": {"enable_thinking": True},
    }
    records = [many, turns("é灯🙂 " * 2_000_000, "a"), turns("q", "a")]
    (case.folder / "long.jsonl").write_text(
        "\n".join(json.dumps(r, ensure_ascii=False) for r in records)
    )
    says(prepare(case, "long.jsonl", MODEL)[1], "3 documents")
