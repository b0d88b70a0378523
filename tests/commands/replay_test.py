"""`teson replay` and `teson diff`, for every kind of model, data and layout."""

import json
import math
import os
import random
import re
import signal
import string
import subprocess

import launching
import on_device
import on_experts
import on_hooks
import pytest
import s3
from borrowed import model
from harness import ENDLESS, HANG_SECONDS, SOURCE, TESON
from interpreter import MODEL_FILES, PYTHON, needs_python, needs_transformers
from operating import shell

SMALL = ["train.steps=6", "optimizer.warmup_steps=1", "cluster.replicas=1", "batch.sequences=2"]
PLANTED = 4321  # the corrupt record's index; its line is one more
DATASET = MODEL_FILES / "planted_dataset.py"
MESH = ["cluster.replicas=2", "cluster.shards=2", "cluster.share=weights"]
KILLS = ["kill:replica=1,step=12", "kill:replica=0,step=40"]


def teson(case, *words, status=0, env=None, typed=""):
    done = subprocess.run(
        [TESON.absolute(), *map(str, words)],
        cwd=case.folder,
        env=os.environ | (env or {}),
        input=typed,
        capture_output=True,
        text=True,
        timeout=5 * HANG_SECONDS,
        check=False,
    )
    assert done.returncode == status, f"{words}: {done.returncode}\n{done.stdout}{done.stderr}"
    return done


def write_records(path, records):
    path.write_text("".join(json.dumps(record) + "\n" for record in records))


def assert_differs(case, first, second, step, cause):
    said = teson(case, "diff", first, second, status=1).stdout
    assert said.startswith(f"The runs first differ at step {step}.\n  {cause}"), said
    return said


def test_diff_names_the_first_step_and_the_cause(case):
    run = case.train("a", sets=SMALL)
    case.train("layout", sets=[*SMALL, "cluster.shards=2", "cluster.share=weights"])
    assert teson(case, "diff", "a", "layout").stdout.startswith("No difference in the 6 steps")
    case.train("rate", sets=[*SMALL, "optimizer.cooldown_steps=2"])
    assert_differs(case, "a", "rate", 5, "configuration: optimizer.cooldown_steps: 0 vs 2")
    case.train("skips", sets=[*SMALL, "data.skip_batches=4"])
    assert_differs(case, "a", "skips", 4, "samples: batch 4 vs 5")

    # Another machine gives other bits.
    steps, events = run.lines("metrics.jsonl"), run.lines("events.jsonl")
    steps[2]["gradient_digest"] = "0123456789abcdef"
    write_records(run.folder / "metrics.jsonl", steps)
    assert_differs(case, "a", "layout", 3, "arithmetic")
    next(each for each in events if each["kind"] == "hardware")["cause"] = "abacus\x1b[2J"
    write_records(run.folder / "events.jsonl", events)
    assert_differs(case, "a", "layout", 3, 'hardware class: "abacus [2J" vs "arithmetic')
    done = teson(case, "replay", "a", "--step", 4, "--json", status=1)
    assert "does not give the run's bits" in done.stderr and "abacus" in done.stderr, done.stderr
    assert json.loads(done.stdout)["same_bits"] is False

    # An earlier release has written neither.
    for step in steps:
        del step["gradient_digest"]
    write_records(run.folder / "metrics.jsonl", steps)
    write_records(run.folder / "events.jsonl", [e for e in events if e["kind"] != "hardware"])
    assert "by loss and ledger" in teson(case, "diff", "a", "layout").stdout
    assert_differs(case, "a", "skips", 4, "samples")

    for words, refusal in (
        (["diff", "a", "nowhere"], "'nowhere' holds no run"),
        (["replay", "a", "--step", 7], "its last step is 6"),
        (["replay", "a", "--step", 2, "--set", "train.threads=2"], "train.threads was 1"),
        (["replay", "a", "--step", 1, "--debug"], "--debug is for Python models"),
    ):
        assert refusal in teson(case, *words, status=2).stderr


def test_replay_tells_its_controller_where_it_starts(case):
    """Otherwise the controller holds back every step while it waits for the earlier ones."""
    case.train("a", sets=[*SMALL, "checkpoint.every=4"])
    said = teson(case, "replay", "a", "--step", 5).stderr
    assert "resumed from step 4 " in said, said


def noise(length):
    return "".join(random.Random(1).choices(string.ascii_uppercase, k=length)) + "\x1b[2J"


def sentences():
    return [f"Ship {n} passed the lighthouse and sailed on." for n in range(10_000)]


def steps_of(run):
    """A step that was lost and repeated has two lines."""
    return list({line["step"]: line for line in run.lines("metrics.jsonl")}.values())


def replay(case, run, step, *sets, **arguments):
    words = [word for value in sets for word in ("--set", value)]
    done = teson(case, "replay", run.folder, "--step", step, "--json", *words, **arguments)
    found = json.loads(done.stdout)
    record = steps_of(run)[step - 1]
    assert found["same_bits"] and found["loss"] == record["loss"], (found, record)
    if "targets" in found["lanes"][0] and found["loss"] is not None:
        total = sum(lane["loss"] * lane["targets"] for lane in found["lanes"])
        mean = total / sum(lane["targets"] for lane in found["lanes"])
        assert math.isclose(mean, record["loss"], rel_tol=1e-5), (found, record)
    return found


def assert_alike(left, right):
    if isinstance(left, dict):
        assert left.keys() == right.keys(), (left, right)
        left, right = list(left.values()), [right[key] for key in left]
    if isinstance(left, list):
        for pair in zip(left, right, strict=True):
            assert_alike(*pair)
    else:
        assert left == right or math.isclose(left, right, rel_tol=1e-9), (left, right)


def contents(folder):
    return {p: (p.stat().st_mtime_ns, p.is_file() and p.read_bytes()) for p in folder.rglob("*")}


def jump(lines, step):
    return lines[step - 1]["loss"] - lines[step - 2]["loss"]


def find_and_remove_spike(case, sets):
    """Returns the worst sample of the step whose loss jumps most."""
    run = case.train("the run's", sets=[*MESH, *sets], inject=KILLS, seconds=300)
    assert len(run.summary()["failures"]) == len(KILLS), run.text()
    lines = steps_of(run)
    step = max(range(2, len(lines) + 1), key=lambda step: jump(lines, step))
    before = contents(run.folder)
    found = replay(case, run, step)
    assert_alike(found, replay(case, run, step, *MESH[:2]))
    marks = re.findall(r'"command":(".*?")}', (run.folder / "report.html").read_text())
    (command,) = (each for each in map(json.loads, marks) if each.endswith(f" --step {step}"))
    said = shell(case, command)
    assert contents(run.folder) == before and "\x1b" not in said, said
    assert found["checkpoint"] == (step - 1) // 25 * 25 > 0 and found["command"] in said, said
    shell(case, "exec " + found["command"])  # as it is, without the settings that tests add
    after = steps_of(run)
    assert len(after) == len(lines) and jump(after, step) < jump(lines, step) / 4, after[step - 1]
    assert replay(case, run, step)["batch"] == step + 1
    return found["samples"][0]


@pytest.mark.soak
def test_a_corrupt_document_is_named_and_skipped(case):
    texts = sentences()
    texts[PLANTED] = noise(60)
    write_records(case.folder / "log.jsonl", ({"text": text} for text in texts))
    sample = find_and_remove_spike(case, ["data.corpus=log.jsonl", "train.steps=120"])
    worst = sample["documents"][0]
    assert (worst["file"], worst["line"]) == (str(case.folder / "log.jsonl"), PLANTED + 1), sample
    assert worst["text"][:10] in texts[PLANTED], worst


@pytest.mark.soak
def test_a_corrupt_conversation_is_named_and_skipped(case):
    needs_python()
    turns = [(text, "Noted, and all is well.") for text in sentences()]
    turns[PLANTED] = ("Well?", noise(40))
    write_records(
        case.folder / "chat.jsonl",
        (
            {
                "prompt": [{"role": "user", "content": question}],
                "completion": [{"role": "assistant", "content": answer}],
            }
            for question, answer in turns
        ),
    )
    sets = [
        "data.corpus=chat.jsonl",
        "train.epochs=1",
        "batch.sequence_length=96",
        "data.validation_fraction=0",
    ]
    worst = find_and_remove_spike(case, sets)["documents"][0]
    assert (worst["file"], worst["line"]) == (str(case.folder / "chat.jsonl"), PLANTED + 1), worst


def dataset_sets(route):
    needs_python()
    return [
        f"model.module={DATASET}:Net",
        f"model.python={PYTHON}",
        f"data.dataset={DATASET}:Points",
        f"train.route={route}",
        "batch.sequences=16",
        "optimizer.learning_rate=0.03",
    ]


@pytest.mark.soak
@pytest.mark.forks("torch")
def test_a_corrupt_sample_of_a_dataset_is_named_and_skipped(case):
    sample = find_and_remove_spike(case, [*dataset_sets("compiler"), "train.epochs=1"])
    assert sample["index"] == PLANTED and "1000." in sample["text"], sample


@pytest.mark.soak
@pytest.mark.forks("torch")
def test_a_slow_replica_explains_its_lanes_too(case):
    sets = [*dataset_sets("compiler"), "batch.lanes=2", "batch.sequences=1", "train.steps=2"]
    run = case.train(sets=sets)
    alone = replay(case, run, 1)
    env = {"SLOW_INDEX": str(next(x["index"] for x in alone["samples"] if x["lane"] == 1))}
    assert_alike(replay(case, run, 1, "cluster.replicas=2", env=env), alone)


@pytest.mark.soak
def test_the_debugger_stops_in_the_step(case):
    run = case.train(sets=[*dataset_sets("hooks"), *SMALL[:3], "checkpoint.every=3"])
    assert len({sample["index"] for sample in replay(case, run, 5)["samples"]}) == 5
    typed = "p 'rows', len(points)\nq\n"
    done = teson(case, "replay", run.folder, "--step", 5, "--debug", typed=typed)
    assert "planted_dataset.py" in done.stdout and "('rows', 16)" in done.stdout, done.stdout
    assert "step 4/5" in done.stderr and "step 3/" not in done.stderr, done.stderr
    assert "step 5/5" not in done.stderr and "Traceback" not in done.stderr, done.stderr


@pytest.mark.soak
def test_tables_and_wrapped_records_are_named(case):
    needs_python()
    texts = sentences()[:300]
    (case.folder / "a.json").write_text(json.dumps({"data": [{"text": t} for t in texts]}))
    (case.folder / "a.csv").write_text("\n".join(["text", *texts]))
    write = "parquet.write_table(csv.read_csv('a.csv'), 'a.parquet')"
    launching.plain(case, ["-c", f"from pyarrow import csv, parquet; {write}"])
    for kind, unit, first in (("json", "record", 1), ("csv", "line", 2), ("parquet", "row", 1)):
        run = case.train(kind, sets=[*SMALL, f"data.corpus=a.{kind}"])
        documents = [d for sample in replay(case, run, 2)["samples"] for d in sample["documents"]]
        whole = [each for each in documents if each["text"].partition("<|")[0] in texts]
        assert whole and all(e["text"].startswith(texts[e[unit] - first]) for e in whole), documents


@pytest.mark.soak
def test_one_lane_and_one_sample_have_the_figures_of_the_step(case):
    run = case.train(sets=[*SMALL, "batch.lanes=1", "batch.sequences=1", "data.vocabulary=257"])
    found, record = replay(case, run, 3), run.lines("metrics.jsonl")[2]
    assert_alike(found["lanes"][0]["gradient_norm"], record["gradient_norm"])
    (sample,) = found["samples"]
    assert_alike(sample["loss"], record["loss"])
    total = sum(each["loss"] * each["targets"] for each in sample["documents"])
    assert math.isclose(total / 64, record["loss"], rel_tol=1e-5), sample
    norms = [module["gradient_norm"] for module in found["modules"]]
    assert norms == sorted(norms, reverse=True) and math.hypot(*norms) < record["gradient_norm"]


@pytest.mark.soak
@pytest.mark.forks("torch")
def test_every_kind_of_model_is_replayed(case):
    needs_python()
    digits = SOURCE / "examples/python/digits.py"
    keys = {"model.module": "Net", "model.loss": "loss", "data.function": "batch"}
    compiled = [f"model.module={DATASET}:bigrams"]
    kinds = {
        "whole": model("with_everything"),
        "hooks": [*model("Net", shards=2), "train.route=hooks", "cluster.share=weights"],
        "compiled": [*model("Net"), *compiled, "train.route=compiler"],
        "function": [f"model.python={PYTHON}", *(f"{k}={digits}:{v}" for k, v in keys.items())],
        "eager": ["train.engine=eager", "train.compute=bf16", "train.mode=elastic"],
    }
    if (program := TESON.absolute().with_name("example_own_model")).exists():
        kinds["cpp"] = [f"model.module={program}"]
    for name, sets in kinds.items():
        run = case.train(name, sets=[*SMALL, *sets, "train.steps=7", "checkpoint.every=5"])
        found = replay(case, run, 7)
        assert found["checkpoint"] == 5 and found["samples"] and found["modules"], (name, found)


@pytest.mark.soak
@pytest.mark.forks("transformers")
def test_a_fine_tuned_hugging_face_model_is_replayed(case):
    needs_python()
    case.train("base", sets=SMALL)
    teson(case, "export", "base", "hf")
    job = case.folder / "job.toml"
    job.write_text('train.init_from = "hf"\nlora.rank = 2\nbatch.sequence_length = 32\n')
    run = case.train(config=job, sets=[*SMALL, "checkpoint.every=4"])
    found = replay(case, run, 6)
    assert "lora_" in found["modules"][0]["module"], found
    assert "loss" in found["samples"][0]["documents"][0], found


@pytest.mark.soak
def test_model_parallel_runs_are_replayed(case):
    sets = [*SMALL, "checkpoint.every=4", "batch.microbatches=2", "model.tied_head=false"]
    stages = "cluster.pipeline_parallel=2"
    for name in ("tensor", "context"):
        run = case.train(name, sets=[*sets, f"cluster.{name}_parallel=2", stages])
        left, right = replay(case, run, 6), replay(case, run, 6, stages)
        assert_alike(left, right)


@pytest.mark.soak
def test_a_run_on_a_device_is_replayed(case):
    run = on_device.train(case, [*on_device.mesh(1, 2), "checkpoint.every=4"])
    env = on_device.environment()
    assert_alike(*(replay(case, run, 6, f"cluster.shards={n}", env=env) for n in (1, 2)))


@pytest.mark.soak
@pytest.mark.forks("transformers")
def test_scripts_get_lanes_modules_and_items(case):
    """Neither script may write its results again. Each has a log that its own code appends to."""
    needs_transformers()
    for name, steps in (("classifier", (7, 18)), ("loop", (7,))):
        (out := case.folder / f"{name}-out").mkdir()
        command = [launching.SCRIPTS / f"{name}.py", out / ("" if name == "classifier" else "x")]
        sets = ["checkpoint.every=4", "checkpoint.keep=9"]
        run = launching.launch(case, name, command, options=["--shards", 2], sets=sets)
        assert (out / ("lines.jsonl" if name == "classifier" else "x.log")).exists()
        before = contents(run.folder), contents(out)
        for step in steps:
            found = replay(case, run, step, env=launching.ENVIRONMENT)
            ledger = run.lines("ledger.jsonl")[step - 1]["lanes"]
            assert [lane["item"] for lane in found["lanes"]] == list(range(len(ledger))), found
            assert_alike(sum(lane["loss"] for lane in found["lanes"]), found["loss"])
            assert found["samples"][0]["loss"] == max(lane["loss"] for lane in found["lanes"])
            assert sum(lane["gradient_norm"] for lane in found["lanes"]) >= found["gradient_norm"]
            assert found["modules"][0]["module"].startswith("model."), found
        assert_alike(found, replay(case, run, step, *MESH[:2], env=launching.ENVIRONMENT))
        assert (contents(run.folder), contents(out)) == before


@pytest.mark.soak
@pytest.mark.forks("transformers")
def test_runs_with_expert_parallelism_are_replayed(case):
    spread = ["cluster.shards=2", "cluster.expert_parallel=2"]
    run = on_hooks.train(case, on_experts.job("mixtral", 2, 2))
    assert_alike(replay(case, run, 2), replay(case, run, 2, *spread))
    run, env = on_experts.launch(case, ["mixtral"], 2, 2), launching.ENVIRONMENT
    assert_alike(*(replay(case, run, 2, *sets, env=env) for sets in ([], spread)))


@pytest.mark.soak
def test_a_replay_works_beside_a_live_run_and_after_it_was_amended(case):
    run = case.start(sets=[*SMALL, *ENDLESS, "checkpoint.every=20"])
    run.wait_step(50)
    assert replay(case, run, run.step())["checkpoint"] > 0
    run.process.send_signal(signal.SIGINT)
    assert run.wait().status == 130 and not run.summary()["failures"], run.text()

    sets = [*SMALL, "checkpoint.every=2", "checkpoint.keep=9"]
    case.train("amended", sets=sets)
    case.train("amended", sets=[*sets, "train.steps=12"])
    more = ["train.steps=12", "optimizer.learning_rate=0.01"]
    run = case.train("amended", sets=[*sets, *more], arguments=["--rewind", "10"])
    for step in (4, 8, 12):
        replay(case, run, step)


@pytest.mark.soak
def test_a_checkpoint_in_a_bucket_is_replayed(case):
    with s3.serve(case.folder) as store:
        sets = [*SMALL, "checkpoint.every=4", f"checkpoint.dir={s3.URL}"]
        run = case.train(sets=sets, env=store.environment)
        keys = store.keys()
        assert replay(case, run, 6, env=store.environment)["checkpoint"] == 4
        assert store.keys() == keys


@pytest.mark.soak
def test_a_signal_ends_a_replay_and_leaves_no_files(case):
    run = case.train(sets=[*SMALL, "train.steps=300", "checkpoint.every=0"])
    (scratch := case.folder / "tmp").mkdir()
    words = [TESON.absolute(), "replay", run.folder, "--step", "300"]
    env = os.environ | {"TMPDIR": str(scratch)}
    with subprocess.Popen(words, env=env, stderr=subprocess.PIPE, text=True) as process:
        next(line for line in process.stderr if line.startswith("step "))
        process.send_signal(signal.SIGINT)
        process.communicate()
    assert process.returncode == 130 and not list(scratch.iterdir())


@pytest.mark.soak
def test_a_step_that_is_not_finite_and_a_damaged_checkpoint_are_explained(case):
    sets = [*SMALL, "optimizer.learning_rate=1000", "optimizer.weight_decay=100", "train.steps=40"]
    run = case.train(status=1, sets=[*sets, "train.nan_limit=2", "checkpoint.every=2"])
    found = replay(case, run, run.step())
    assert found["gradient_norm"] is None and found["modules"][0]["gradient_norm"] is None, found
    assert "not finite" in teson(case, "replay", run.folder, "--step", run.step()).stdout
    (weights,) = run.folder.glob(f"checkpoints/inc-*0{found['checkpoint']}/weights-*")
    weights.write_bytes(weights.read_bytes()[:-4096])
    before = contents(run.folder)
    assert replay(case, run, run.step())["checkpoint"] < found["checkpoint"]
    assert contents(run.folder) == before


@pytest.mark.soak
def test_diff_finds_that_conversations_see_each_other(case):
    turns = ([{"role": role, "content": x} for role in ("user", "assistant")] for x in sentences())
    write_records(case.folder / "chat.jsonl", ({"messages": each} for each in list(turns)[:300]))
    sets = [*SMALL, "data.corpus=chat.jsonl", "batch.sequence_length=128"]
    case.train("a", sets=sets)
    case.train("b", sets=[*sets, "data.document_masking=false"])
    assert_differs(case, "a", "b", 1, "configuration: data.document_masking")


@pytest.mark.soak
def test_diff_finds_an_edited_document_a_rate_and_a_flipped_bit(case):
    texts, corpus = sentences()[:200], case.folder / "log.jsonl"
    sets = [
        *SMALL,
        "train.steps=20",
        "data.corpus=log.jsonl",
        "data.vocabulary=257",
        "data.validation_fraction=0",
    ]
    write_records(corpus, ({"text": text} for text in texts))
    case.train("a", sets=sets)
    case.train("mesh", sets=[*sets, *MESH], inject=KILLS[:1])
    assert teson(case, "diff", "a", "mesh").stdout.startswith("No difference in the 20 steps")
    case.train("rate", sets=[*sets, "optimizer.learning_rate=0.002"])
    assert_differs(case, "a", "rate", 1, "configuration: optimizer.learning_rate: 0.003 vs 0.002")
    # The flip comes before the step's gradient. One in a moment shows only after the update.
    flipped = case.train("flipped", sets=sets, inject=["bitflip:replica=0,step=9"])
    assert not flipped.summary()["faults_unfired"]
    said = teson(case, "diff", "a", "flipped", status=1).stdout
    assert said.startswith(
        tuple(f"The runs first differ at step {n}.\n  arithmetic" for n in (9, 10))
    ), said
    texts[99] = texts[99].replace("lighthouse", "lighthorse")
    write_records(corpus, ({"text": text} for text in texts))
    edited = case.train("edited", sets=sets)
    plain = (case.folder / "a/metrics.jsonl").read_text().splitlines()
    pairs = zip(map(json.loads, plain), edited.lines("metrics.jsonl"))
    step = next(left["step"] for left, right in pairs if left["loss"] != right["loss"])
    assert_differs(
        case, "a", "edited", step, f"samples: other tokens, first in '{corpus}' line 100"
    )
