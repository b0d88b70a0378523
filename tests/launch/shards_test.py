"""`teson launch --shards` with hand-written loops, and replacements that catch up."""

import json
import re

import on_device
import pytest
from launching import LOOP, SCRIPTS, WAITING, launch, loop, plain, sha_of, undisturbed_sha
from namespaces import Cluster

pytestmark = [pytest.mark.soak, pytest.mark.forks("torch")]

CHECKS, DETOURS = SCRIPTS / "sharded_checks.py", SCRIPTS / "detours.py"
TWO = ["--shards=2"]


def test_every_optimizer_and_read_has_the_bits_of_one_process(case):
    plain(case, [CHECKS, "alone.json"])
    for shards in (2, 4):
        run = launch(case, str(shards), [CHECKS, "out.json"], options=[f"--shards={shards}"])
        assert (case.folder / "out.json").read_text() == (case.folder / "alone.json").read_text()
        # Two matrices have 96 % of the parameters.
        assert ("one holds 1.9 times its share" in run.text()) == (shards == 4), run.text()


def test_sliced_matrices_have_the_bits_of_one_process(case):
    plain(case, [CHECKS, "alone.json"], env={"SLICED": "1"})
    run = launch(case, "all", [CHECKS, "out.json"], options=["--shards=4"], env={"SLICED": "1"})
    assert (case.folder / "out.json").read_text() == (case.folder / "alone.json").read_text()
    assert "times its share" not in run.text(), run.text()
    alone = launch(case, "one", command := [DETOURS, "large"])
    for step, shards in ((2, 4), (3, 1), (4, 2), (99, 2)):
        run = launch(case, "run", command, options=[f"--shards={shards}", f"--steps={step}"])
        assert "times its share" not in run.text(), run.text()
    norms = [[x["gradient_norm"] for x in each.lines("metrics.jsonl")] for each in (run, alone)]
    assert sha_of(run) == sha_of(alone) and norms[0] == norms[1]


def test_a_microbatch_may_leave_the_schedule(case):
    for shards, last in ((2, "mutates"), (4, "rebinds")):
        command = [DETOURS, "large", "skips", "longer", "idle", "reversed", last]
        sets, waves = ["cluster.prefetch_mb=0.001"], 4 // shards
        run = launch(case, last, command, sets=sets, options=[f"--shards={shards}"])
        assert re.findall("RESULT .*", run.text()) == re.findall("RESULT .*", plain(case, command))
        steps = (run.folder / "logs/worker-0.log").read_text().split("STEP")[1:]
        repeats = [each.count("PASS") - waves for each in steps]
        assert repeats == [0, 0, 0, 0, 0, 1, 0, 0] * 5 + [0] * 8
        meetings = [each.count("MEET") for each in steps]
        assert max(meetings[4:40:8]) <= 3 * waves < 10 < min(meetings[7::8]), meetings


def test_a_kill_in_the_step_that_leaves_the_schedule_changes_no_bit(case):
    arguments = {"command": [DETOURS, "large"], "env": on_device.environment()}
    sets = ["train.device=cuda", "cluster.prefetch_mb=0.001"]
    expected = sha_of(launch(case, "one", sets=sets, **arguments))
    for replica in (0, 1):
        arguments |= {"inject": [f"kill:replica={replica},step=6"], "replicas": 2, "options": TWO}
        assert sha_of(launch(case, str(replica), sets=sets + WAITING, **arguments)) == expected


def test_faults_change_no_bit(case):
    command = loop("dropout", "muon")
    expected = sha_of(launch(case, "one", command))
    for number, (inject, part) in enumerate(
        [
            ("kill:replica=0,step=3,phase=compute", "is back"),
            ("kill:replica=1,step=5,phase=reduce", "is back"),
            ("kill:replica=0,step=6,phase=vote", "is back"),
            ("kill:replica=1,step=7,phase=apply", "is back"),
            ("kill:replica=0,step=4,phase=checkpoint", "is back"),
            ("hang:replica=0,step=3", "no progress for"),
            ("bitflip:replica=1,step=5", "All go back"),
        ]
    ):
        sets = [*WAITING, "cluster.heartbeat_ms=50", "checkpoint.every=4"]
        run = launch(
            case, f"{number}", command, replicas=2, inject=[inject], sets=sets, options=TWO
        )
        assert sha_of(run) == expected and part in run.text(), run.text()
    run = launch(case, "map", [*command, "dies_in_map"], replicas=2, options=TWO)
    assert sha_of(run) == expected and len(run.summary()["failures"]) == 1, run.text()


@pytest.mark.parametrize("options", [["muon"], ["bf16", "no_norm"], ["autocast", "compile"]])
def test_a_run_resumes_on_any_layout(case, options):
    name = options[0]
    expected = undisturbed_sha(case, loop(*options))
    for step, shards in ((3, 2), (6, 2), (9, 4), (12, 1)):
        launch(case, name, loop(*options), options=[f"--shards={shards}", f"--steps={step}"])
    run = launch(case, name, loop(*options), replicas=2, options=TWO)
    assert "resumed from step 12" in run.text() and sha_of(run) == expected, run.text()


def test_what_shards_cannot_do_is_refused_with_the_remedy(case):
    for option, part, status in [
        ("late_backward", "overlap=False", 1),
        ("discards", "gradients between steps", 2),
        ("aliases", "shares its memory", 2),
        ("writes_once", "after the call", 1),
        ("flat_buffer", "model.4.weight shares its memory", 2),
    ]:
        assert part in launch(case, option, loop(option), options=TWO, status=status).text()
    run = launch(case, "lanes", loop(), sets=["batch.lanes=2"], options=TWO, status=2)
    assert "higher batch.lanes" in run.text(), run.text()


def test_a_compiled_model_stays_sharded_and_has_the_bits_of_plain_python(case):
    plain(case, [SCRIPTS / "compiled.py", "alone.json", "aot_eager"])
    command = [SCRIPTS / "compiled.py", "out.json", "aot_eager"]
    launch(case, "run", command, options=TWO, sets=["cluster.prefetch_mb=0.03"])
    assert (case.folder / "out.json").read_text() == (case.folder / "alone.json").read_text()
    held = json.loads((case.folder / "out.json-held").read_text())
    matrix = 64 * 64 * 4  # The other worker owns eight.
    assert len(held) == 9 and all(matrix < size < 5 * matrix for size in held.values()), held


@pytest.mark.cold
@pytest.mark.parametrize(
    "ways", ["aot_eager", "aot_eager segments", "inductor", "inductor segments"]
)
def test_a_compiled_llama_has_the_weights_of_plain_python(case, ways):
    def weights(text):
        return json.loads(re.search("weights: (.*)", text)[1])

    script = SCRIPTS / "compiled_llama.py"
    run = launch(case, "run", [script, *ways.split()], options=TWO, sets=["cluster.restarts_max=0"])
    assert weights(run.text()) == pytest.approx(weights(plain(case, [script, "none"])), rel=1e-5)


def test_compiled_functions_do_what_they_do_under_plain_python(case):
    plain(case, [SCRIPTS / "compiled_functions.py", "alone.json"])
    command = [SCRIPTS / "compiled_functions.py", "out.json"]
    launch(case, "run", command, options=TWO, sets=["cluster.restarts_max=0"])
    ours, alone = ((case.folder / name).read_text() for name in ("out.json", "alone.json"))
    found, expected = json.loads(ours), json.loads(alone)
    assert ours == alone, [name for name in expected if found[name] != expected[name]]


@pytest.mark.cold  # Tesón configures Inductor before it is imported.
def test_a_trainer_that_inductor_compiles_has_one_hash(case):
    command, lanes = [SCRIPTS / "compiled_trainer.py"], ["--lanes=2"]
    one = launch(case, "one", command, options=lanes)
    assert int(re.search(r"graphs: (\d+)", one.text())[1]) >= 3, one.text()
    run = launch(case, "run", command, options=lanes + TWO, inject=["kill:replica=0,step=3"])
    assert sha_of(run) == sha_of(one), run.text()


@pytest.mark.cold
@pytest.mark.parametrize(
    ("shapes", "options"), [("static", []), ("dynamic", TWO)], ids=["static", "dynamic"]
)
def test_equal_segments_are_compiled_once(case, shapes, options):
    def weights(text):
        return json.loads(re.search("weights: (.*)", text)[1])

    script = SCRIPTS / "equal_layers.py"
    kill = ["kill:replica=0,step=2"] if options else []
    env = {"TORCHINDUCTOR_CACHE_DIR": str(case.folder / "cache")} if kill else {}
    text = launch(case, "run", [script, shapes], options=options, inject=kill, env=env).text()
    assert not kill or "compiled anew: 0" in text, text  # The replacement finds the kernels.
    assert weights(text) == pytest.approx(weights(plain(case, [script, "eager"])), abs=1e-6)
    # The first layer's input needs no gradient, and the fifth has another scale.
    assert "graphs: 3" in text, text


def test_a_replacement_follows_while_the_others_train(case):
    """It takes three steps to reach its place, and the survivor does not wait for that."""
    script = case.folder / "late.py"
    script.write_text(LOOP.read_text().replace("\nfor epoch in", "\ntime.sleep(3)\nfor epoch in"))
    env = {"EPOCHS": "30", "REPLICAS": "2"}
    expected = sha_of(launch(case, "one", loop("dropout"), env=env))
    for name, options in (("whole", []), ("sharded", TWO)):
        command, kill = [script, "out.json", "dropout", "waits"], ["kill:replica=1,step=7"]
        env["RUN_DIR"] = str(case.folder / name)
        run = launch(case, name, command, replicas=2, inject=kill, options=options, env=env)
        assert sha_of(run) == expected and len(run.summary()["failures"]) == 1, run.text()
        back = int(re.search(r"is back at step (\d+)", run.text())[1])
        lines = run.lines("metrics.jsonl")
        # The epoch in which it is back began when it had started.
        alone = [x for x in lines if (x["epoch"], x["replicas"]) == (lines[back - 1]["epoch"], 1)]
        assert len(alone) >= 3, lines[: back + 1]


def test_a_pause_for_a_replacement_behind_a_slow_link_is_announced(case):
    """Its state of 80 MB takes 20 s, in which the survivor fills the log of rounds."""
    text = LOOP.read_text().replace(
        "history=history)", "history=history, rest=torch.ones(20 << 20))"
    )
    script = case.folder / "large.py"
    script.write_text(text.replace("time.sleep(", "(lambda waits: time.sleep(waits / 20))("))
    env = {"EPOCHS": "120", "REPLICAS": "2", "RUN_DIR": str(case.folder / "hosts")}
    with Cluster(2, case.folder) as cluster:
        cluster.limit("32mbit")
        run = launch(
            case,
            "hosts",
            [script, "out.json", "waits"],
            replicas=2,
            inject=["kill:replica=1,step=7"],
            options=["--hosts", ",".join(cluster.hosts)],
            prefix=cluster.on_near(),
            env=env | {"TESON_SSH": str(cluster.ssh)},
        )
    said = re.search(r"takes only ([\d.]+) MB/s. Training pauses for about ([\d.]+) s", run.text())
    assert said and "is back" in run.text(), run.text()
    speed, seconds = map(float, said.groups())
    assert 0 < speed < 8 and 1 < speed * seconds < 90, said[0]
    assert sha_of(run) == sha_of(launch(case, "one", [script, "out.json"], env=env))


def test_faults_of_nccl_between_four_shards_change_no_bit(case):
    sets, command = ["train.device=cuda", "cluster.prefetch_mb=0.001"], loop("no_norm")
    expected = sha_of(launch(case, "one", command, sets=sets, env=on_device.environment()))
    for name, fault in {"early": "error:reduce:1:1", "late": "garbage:broadcast:60:2"}.items():
        (folder := case.folder / f"device-{name}").mkdir()
        env = on_device.environment(folder=folder, faults=fault)
        run = launch(case, name, command, sets=sets, env=env, options=["--shards=4"])
        assert sha_of(run) == expected and len(run.summary()["failures"]) == 1, run.text()


def test_the_check_compares_shards_with_one_worker(case):
    run = launch(case, "run", loop("dropout"), options=["--check", *TWO])
    assert "check passed" in run.text(), run.text()
