"""`teson launch` with a hand-written loop: faults, mistakes, signals, clusters and devices."""

import signal

import on_device
import pytest
from launching import LOOP, SCRIPTS, WAITING, launch, loop, sha_of, start, undisturbed_sha
from namespaces import Cluster
from operating import teson
from slurm import Slurm

pytestmark = [pytest.mark.soak, pytest.mark.forks("torch")]


def test_faults_change_no_bit(case):
    expected = undisturbed_sha(case, loop("dropout"))
    quick = ["cluster.heartbeat_ms=50", "checkpoint.every=4"]
    for name, replicas, inject, *parts in [
        ("bitflip", 3, "bitflip:replica=1,step=5", "replica 1 differs from the others"),
        ("miscompute", 3, "miscompute:replica=1,step=6", "silent data corruption"),
        ("hang", 2, "hang:replica=0,step=3", "no progress for"),
        ("stop", 2, "stop:replica=0,step=3,phase=vote", "replica 0 failed"),
        ("exception", 2, "exception:replica=1,step=7", "injected exception"),
        ("checkpoint", 2, "kill:replica=0,step=4,phase=checkpoint", "replica 0 failed"),
    ]:
        # The last audit must be due although the loop has no length.
        sets = [*quick, "cluster.audit_cost=0.2", f"cluster.min_replicas={replicas}"]
        run = launch(case, name, loop("dropout"), replicas=replicas, inject=[inject], sets=sets)
        assert sha_of(run) == expected and all(part in run.text() for part in parts), run.text()
    run = launch(case, "map", loop("dropout", "dies_in_map"), replicas=3)
    assert sha_of(run) == expected and len(run.summary()["failures"]) == 1, run.text()


def test_dtypes_autocast_and_compile_keep_their_bits(case):
    kill = ["kill:replica=1,step=5,phase=reduce"]
    for options in (["bf16", "no_norm"], ["autocast", "compile"]):
        alone = launch(case, f"{options[0]}-one", loop(*options))
        run = launch(case, options[0], loop(*options), replicas=2, sets=WAITING, inject=kill)
        assert sha_of(run) == sha_of(alone) and "is back" in run.text(), run.text()


def test_mistakes_are_refused_by_line_or_name(case):
    for option, *parts in [
        ("own_items", "after step 2: at job.accumulate() at loop.py:", "in the items"),
        ("own_branch", "is at job.accumulate() at loop.py:", "leader at job.map() at loop.py:"),
        ("unkept_count", "differs from the leader in the state of optimizers[0]"),
        ("unkept_optimizer", "AdamW whose state a restart would lose", "job.keep()"),
        ("raises", "ZeroDivisionError: the script's own", "loop.py:"),
    ]:
        kill = ["kill:replica=1,step=3"] * (option == "unkept_count")
        sets = [*WAITING, "cluster.grace_seconds=5"] if kill else []
        run = launch(case, option, loop(option), replicas=2, sets=sets, inject=kill, status=1)
        assert all(part in run.text() for part in parts), run.text()
    assert "more items" in launch(case, "five", loop(), replicas=5, status=2).text()


@pytest.mark.parametrize(
    "name, text, part",
    [
        ("alone", "import torch\ntorch.optim.SGD([torch.ones(1)]).step()", "steps an optimizer"),
        ("ddp", "import torch\ntorch.distributed.init_process_group()", "and DDP with it"),
        ("syntax", "def", "SyntaxError"),
        ("flags", "import argparse\nargparse.ArgumentParser().parse_args()", "unrecognized"),
    ],
    ids=["alone", "ddp", "syntax", "flags"],
)
def test_a_script_that_cannot_start_is_refused(case, name, text, part):
    (case.folder / f"{name}.py").write_text(text)
    run = launch(case, name, [f"{name}.py", "--flag"], status=2)
    assert part in run.text() and len(run.summary()["failures"]) == 1, run.text()
    advice = f"`teson torchrun --nproc-per-node 1 {name}.py --flag`"
    assert (advice in run.text()) == (name in ("alone", "ddp")), run.text()


def test_a_changed_script_is_not_resumed_in_silence(case):
    script, text = case.folder / "loop.py", LOOP.read_text()
    script.write_text(text)
    launch(case, "run", ["loop.py", "out.json"], options=["--steps=8"])
    assert "script.command" in launch(case, "run", ["loop.py", "other.json"], status=2).text()
    for old, new, part in [
        ("batch_size=8", "batch_size=4", "yields other data"),
        (
            "middle.bias.requires_grad = False",
            "middle.bias.requires_grad_(False).add_(1)",
            "model.4.bias",
        ),
    ]:
        script.write_text(text.replace(old, new))
        assert part in launch(case, "run", ["loop.py", "out.json"], status=2).text()
    script.write_text(text)
    assert sha_of(launch(case, "run", ["loop.py", "out.json"])) == undisturbed_sha(case, loop())


def test_a_comment_that_is_added_during_a_run_does_not_stop_a_replacement(case):
    script, text = case.folder / "loop.py", LOOP.read_text()
    moved = "# moved\n\n\n" + text
    edit = f"    pathlib.Path(__file__).write_text({moved!r})\n"
    script.write_text(text.replace("def append_line():\n", "def append_line():\n" + edit))
    kill = ["kill:replica=1,step=4"]
    run = launch(case, "run", ["loop.py", "out.json"], replicas=2, sets=WAITING, inject=kill)
    assert script.read_text().startswith("# moved") and "replica 1 is back" in run.text()
    assert sha_of(run) == undisturbed_sha(case, loop())


@pytest.mark.cold
def test_odd_ends_of_a_script_cost_no_training(case):
    example = (SCRIPTS.parents[2] / "examples/launch/own_loop.py").read_text()
    script, text = case.folder / "train.py", example.replace("range(1, 1001)", "range(1, 31)")
    script.write_text(text)
    expected = sha_of(launch(case, "one", ["train.py"]))
    script.write_text(text + "misspelt()\n")
    failed = launch(case, "run", ["./train.py"], status=1)
    assert "NameError" in failed.text() and failed.summary()["steps_lost"] == 3, failed.text()
    script.write_text(
        text + "import os\nif not os.fork():\n    raise SystemExit\nos.wait()\nos._exit(0)\n"
    )
    mended = launch(case, "run", ["train.py"])
    assert "resumed from step 29" in mended.text() and sha_of(mended) == expected, mended.text()


def test_a_loss_that_is_not_finite_is_told_and_replaces_no_checkpoint(case):
    run = launch(case, "run", loop("diverges"), sets=["checkpoint.every=2"])
    assert run.text().count("the loss and the gradient are not finite") == 1, run.text()
    assert "step 6: the loss and" in run.text() and run.summary()["loss_last"] is None
    saved = [int(path.name[-4:]) for path in (run.folder / "checkpoints").glob("inc-*")]
    assert saved and max(saved) <= 4, saved


def test_the_check_finds_state_that_is_not_kept(case):
    good = launch(case, "good", loop("dropout"), replicas=2, options=["--check"])
    assert "check passed" in good.text() and not list(case.folder.glob("good.*")), good.text()
    bad = launch(case, "bad", loop("unkept_count"), options=["--check", "--steps=99"], status=2)
    # The count sets the learning rate, which has no effect on AdamW's moments in that step.
    parts = "in the tensors of model, the tensors of ema, the state of optimizers[0] from"
    assert "check failed" in bad.text() and parts in bad.text(), bad.text()


@pytest.mark.cold
def test_signals_and_commands_work_as_for_any_run(case):
    env = {"EPOCHS": "100"}
    run = start(case, "run", loop("dropout"), replicas=3, env=env)
    run.wait_step(3)
    assert "--torchrun-ranks" in teson("scale", run.folder, "--replicas=5", status=2)
    assert "workers" in teson("ps", run.folder) and "after step 1 " in teson("logs", run.folder)
    teson("scale", run.folder, "--replicas=2")
    run.process.send_signal(signal.SIGUSR1)
    run.wait_text("checkpoint of step")
    run.signal_all(signal.SIGTERM)
    assert run.wait().status == 130 and not run.summary()["failures"], run.text()
    steps = run.summary()["steps"]
    again = launch(
        case, "run", loop("dropout"), replicas=2, env=env, options=[f"--steps={steps + 3}"]
    )
    assert f"resumed from step {steps} " in again.text(), again.text()
    alone = launch(case, "one", loop("dropout"), env=env, options=[f"--steps={steps + 3}"])
    assert again.summary()["weights_sha256"] == alone.summary()["weights_sha256"]
    assert "script owns the model" in teson("generate", run.folder, "--prompt=a", status=2)


@pytest.mark.parametrize("shards", [1, 2])
def test_across_network_namespaces(case, shards):
    with Cluster(2 * shards, case.folder) as cluster:
        run = launch(
            case,
            "hosts",
            loop("dropout"),
            replicas=2,
            sets=WAITING,
            inject=["kill:replica=0,step=5"],
            options=[f"--shards={shards}", "--hosts", ",".join(cluster.hosts)],
            prefix=cluster.on_near(),
            env={"TESON_SSH": str(cluster.ssh)},
        )
    assert "is back" in run.text() and run.text().count("after step 18 of") == 1, run.text()
    assert sha_of(run) == undisturbed_sha(case, loop("dropout"))


def test_under_slurm(case):
    with Slurm(2, case.folder) as slurm:
        run = launch(
            case,
            "nodes",
            loop("dropout"),
            replicas=2,
            sets=WAITING,
            inject=["kill:replica=1,step=5"],
            options=["--nodes", "2", "--steps=15"],
            prefix=slurm.prefix,
            env=slurm.environment(),
        )
    assert "SLURM job" in run.text() and "is back" in run.text(), run.text()
    alone = launch(case, "one", loop("dropout"), options=["--steps=15"])
    assert run.summary()["weights_sha256"] == alone.summary()["weights_sha256"] != ""


@pytest.mark.parametrize("shards", [1, 2])
def test_on_the_test_device(case, shards):
    arguments = {"env": on_device.environment(), "command": loop("no_norm")}
    sets, kill = ["train.device=cuda"], ["kill:replica=0,step=5,phase=reduce"]
    alone = launch(case, "one", sets=sets, **arguments)
    arguments["options"] = [f"--shards={shards}"]
    run = launch(case, "two", replicas=2, sets=sets + WAITING, inject=kill, **arguments)
    assert sha_of(run) == sha_of(alone) and "is back" in run.text(), run.text()
    on_cpu = launch(case, "cpu", loop("no_norm"))
    for found, expected in zip(run.lines("metrics.jsonl"), on_cpu.lines("metrics.jsonl")):
        assert abs(found["loss"] - expected["loss"]) < 1e-4, (found, expected)


def test_replicas_on_a_device_reduce_within_the_backward_pass(case):
    def train(name, replicas, sets=(), **controls):
        (folder := case.folder / f"device-{name}").mkdir()
        env = on_device.environment(folder=folder, **controls)
        sets = ["train.device=cuda", f"cluster.min_replicas={replicas}", *sets]
        return start(case, name, [SCRIPTS / "overlapped.py"], replicas, sets=sets, env=env).wait()

    expected = sha_of(train("one", 1))
    for fault in ("kill:all_reduce:11:0", "garbage:all_reduce:20:1", "error:all_reduce:17:2"):
        run = train(action := fault.partition(":")[0], 3, faults=fault)
        assert on_device.sha_of(run, failures=int(action != "error")) == expected
        assert list(case.folder.glob(f"device-{action}/fired-*"))
    # Only rounds within the pass wait for such an event.
    run = train("racy", 2, ["cluster.restarts_max=0"], drop_waits="wait_gradient")
    assert "race: " in "".join(path.read_text() for path in run.folder.glob("logs/*")), run.text()


@pytest.mark.cold
def test_vector_kernels_are_chosen_before_threads_can_race_for_them(case):
    """If MKL had not chosen yet, this variable would give it what the loser of its race sees."""
    (case.folder / "exp.py").write_text(
        "import math, os, torch\n"
        "os.environ['MKL_VML_DEBUG_CPU_TYPE'] = '9'\n"
        "x = torch.linspace(0, 1, 64, dtype=torch.float64)\n"
        "errors = [abs(y - math.exp(each)) for each, y in zip(x.tolist(), x.exp().tolist())]\n"
        "print('is exact:', max(errors) < 1e-15)\n"
    )
    run = start(case, "run", ["exp.py"]).wait()
    assert "is exact: True" in run.text(), run.text()
