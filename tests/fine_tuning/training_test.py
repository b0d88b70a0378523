"""Fine-tuning gives the numbers of `transformers`, and a model that chats there."""

import json
import math
import random
import shutil

import pytest
import reference
from harness import TESON
from preparing import documents, job, prepare, says, teson, turns, write_lines

pytestmark = [pytest.mark.slow, pytest.mark.one_process]

TUNING = {
    "train.init_from": "model",
    "batch.lanes": 2,
    "batch.sequence_length": 256,
    "optimizer.schedule": "wsd",
    "optimizer.weight_decay": 0,
}
GREETING = {**TUNING, "train.steps": 50, "optimizer.learning_rate": 5e-3}


def train(case, name, settings, **arguments):
    path = job(case, settings, f"{name}.toml")
    return case.train(name, config=path, program=TESON, seconds=300, **arguments)


def greetings(case):
    records = [turns(f"{i * i % 89} and {i % 17}?", "Good day!") for i in range(200)]
    return {"data.corpus": write_lines(case.folder / "chat.jsonl", records)}


def assert_greets(case, run, stop):
    teson(case, "export", run, "out")
    answer = reference.chat(case.folder / "out", "1 and 2?")
    assert answer == "Good day!" + stop, answer
    for model in (run, "out"):
        said = teson(case, "generate", model, "--chat", "1 and 2?", "--temperature", 0).stdout
        assert said == "Good day!\n", said


def test_ten_packed_steps_give_the_losses_of_a_plain_loop_on_any_mesh(case):
    tokenizer, draw = reference.save_model(case.folder / "model"), random.Random(1)
    records = [reference.draw_conversation(draw) for _ in range(90)]
    corpus = write_lines(case.folder / "chat.jsonl", records[:80])
    settings = {**TUNING, "data.corpus": corpus, "train.steps": 10}
    settings["data.validation"] = write_lines(case.folder / "held.jsonl", records[80:])
    rows, _ = prepare(case, corpus, settings)
    marked = reference.marked_template("llama3")
    expected = [reference.tokenize(tokenizer, record, marked) for record in records]
    reference.assert_same_documents(rows, expected[:80], tokenizer)

    run = train(case, "run", settings, sets=["train.evaluate_batches=100"])
    ours = [line["loss"] for line in run.lines("metrics.jsonl")]
    steps = [documents(rows[2 * step : 2 * step + 2]) for step in range(10)]
    theirs = reference.plain_losses(case.folder / "model", steps, 1e-3)
    assert len(ours) == 10 and max(abs(a - b) for a, b in zip(ours, theirs)) < 1e-4, (ours, theirs)
    teson(case, "export", "run", "out")
    (held,) = reference.plain_losses(case.folder / "out", [expected[80:]], 0)
    assert abs(run.summary()["val_loss"] - held) < 1e-4, (run.summary(), held)

    for other in (
        train(case, "kill", {**settings, "cluster.replicas": 2}, inject=["kill:replica=1,step=4"]),
        train(case, "shards", {**settings, "cluster.shards": 2, "cluster.share": "weights"}),
    ):
        assert other.summary()["weights_sha256"] == run.summary()["weights_sha256"], other.folder


def test_the_export_keeps_the_models_chat_format(case):
    def described(folder):
        tokenizer = reference.transformers.AutoTokenizer.from_pretrained(folder)
        facts = [tokenizer.chat_template, tokenizer.eos_token, tokenizer("The lamp").input_ids]
        for name in ("config.json", "generation_config.json"):
            config = json.loads((folder / name).read_text())
            facts += [config[f"{token}_token_id"] for token in ("bos", "eos", "pad")]
        return [*facts, config["temperature"]]

    reference.save_model(case.folder / "model")
    before, settings = described(case.folder / "model"), {**GREETING, **greetings(case)}
    train(case, "run", {**settings, "train.steps": 5})
    # The run has all that it needs, even to prepare a damaged corpus again.
    shutil.rmtree(case.folder / "model")
    (case.folder / "run/data/train.index").write_bytes(b"damaged")
    says(train(case, "run", settings).text(), "train.index' is damaged", "resumed from step 5")
    assert_greets(case, "run", "<|eot_id|>")
    assert described(case.folder / "out") == before, (described(case.folder / "out"), before)
    train(case, "text", {**TUNING, "train.init_from": "run", "train.steps": 1})
    teson(case, "export", "text", "out2")
    assert described(case.folder / "out2")[:4] == before[:4]


def test_a_model_without_a_template_learns_to_stop(case):
    train(case, "books", {"train.steps": 2, "batch.sequence_length": 64})
    run = train(case, "run", {**GREETING, **greetings(case), "train.init_from": "books"})
    says(run.text(), "the built-in template")
    assert_greets(case, "run", "<|endoftext|>")


def test_a_stored_head_that_differs_from_the_embedding_is_untied(case):
    train(case, "first", {"train.steps": 1, "batch.sequence_length": 16, "model.tied_head": False})
    teson(case, "export", "first", "model")
    path = case.folder / "model/config.json"
    path.write_text(json.dumps({**json.loads(path.read_text()), "tie_word_embeddings": True}))
    train(case, "run", {**TUNING, "train.steps": 1})
    says((case.folder / "run/config.toml").read_text(), "tied_head = false")


def test_a_qwen2_with_a_foreign_tokenizer_is_exported_with_a_warning(case):
    reference.save_tokenizer(case.folder / "qwen", "qwen3", None)
    settings = {"train.steps": 1, "batch.sequence_length": 16, "model.attention_bias": True}
    for name, tokenizer in (("learned", ""), ("own", "qwen")):
        train(case, name, {**settings, "data.tokenizer": tokenizer})
        warned = "AutoTokenizer" in teson(case, "export", name, f"{name}-out").stderr
        assert warned == (name == "learned"), name


def test_a_run_keeps_the_date_of_its_template(case):
    (case.folder / "t.jinja").write_text(
        "{{ strftime_now('%F') }}" + reference.marked_template("qwen3")
    )
    settings = {**greetings(case), "data.chat_template": "t.jinja", "batch.sequence_length": 64}
    # These time zones never have the same date.
    train(case, "run", {**settings, "train.steps": 1}, env={"TZ": "WEST+12"})
    shutil.rmtree(case.folder / "run/data")
    run = train(case, "run", {**settings, "train.steps": 2}, env={"TZ": "EAST-14"})
    says(run.text(), "resumed from step 1")


def test_a_runs_length_can_be_given_in_epochs(case):
    settings = {"batch.lanes": 4, "batch.sequence_length": 128, "run.dir": "run", **greetings(case)}
    rows, _ = prepare(case, settings["data.corpus"], settings)
    for epochs in (1, 2):
        run = train(case, "run", {**settings, "train.epochs": epochs})
        assert run.summary()["steps"] == math.ceil(epochs * len(rows) / 4), run.summary()
    settings["train.epochs"] = 2
    says(train(case, "run", settings).text(), "this run has done its")
    assert train(case, "trial", settings, arguments=["--steps", "2"]).summary()["steps"] == 2
    warned = train(case, "warm", {**settings, "optimizer.warmup_steps": 99})
    says(warned.text(), "train.epochs = 2 is", "99 warm-up", "is longer than the run")
