"""Signals, disks, children and numbers that go wrong around a script of `teson torchrun`."""

import re
import signal
import subprocess

import pytest
from interpreter import PYTHON
from operating import two_hosts
from torchrunning import DDP, MATCHES, SCRIPTS, TWO, expect, free_port, start, torchrun

pytestmark = [pytest.mark.soak, pytest.mark.forks("torch")]

STRIKE = "    strike(step)\n"
STEP = "    optimizer.step()\n"
BEFORE_LOOP = "last = first +"


@pytest.fixture
def edited(case, monkeypatch):
    """Returns the command of a variant of ddp.py."""
    monkeypatch.setenv("PYTHONPATH", str(SCRIPTS))

    def edit(changes):
        text = DDP.read_text()
        for old, new in changes.items():
            assert old in text
            text = text.replace(old, new)
        (case.folder / "train.py").write_text(text)
        return ["train.py", "out"]

    return edit


def warnings_of(run):
    return "\n".join(
        each["cause"] for each in run.lines("events.jsonl") if each["kind"] == "warning"
    )


def test_a_loss_of_nan_is_named_and_the_finite_checkpoint_is_kept(case, edited):
    copies = "    if step == 12: net.scale.fill_(torch.nan); os.system('cp out/state.pt finite')\n"
    run = expect(start(case, *edited({STRIKE: copies})), 0, "to not finite")
    assert "step 12: the loss is not finite" in warnings_of(run)
    (kept,) = run.folder.rglob("state.pt")
    assert kept.read_bytes() == (case.folder / "finite").read_bytes()


@pytest.mark.parametrize("is_fused", [False, True])
def test_a_scaler_that_keeps_skipping_is_named(case, edited, is_fused):
    script = edited(
        {
            "1e-2)": f"1e-2, fused={is_fused}); scaler = torch.amp.GradScaler('cpu')",
            STRIKE: "    if step == 12: net.scale.fill_(torch.nan)\n",
            "((model(x)": "scaler.scale((model(x)",
            STEP: "    scaler.step(optimizer); scaler.update()\n",
        }
    )
    run = expect(start(case, *script, "steps=40"), 0)
    assert "gradient scaler" in warnings_of(run)
    assert 0.3 < run.summary()["loss_first"] < 0.7  # The mean of sin²(x) is 0.43.


def test_updates_within_a_replayed_graph_are_steps(case, edited):
    """The stand-in's replay runs no hooks, like that of a CUDA graph."""
    (case.folder / "site").mkdir()
    graph = (
        "graph = torch.cuda.CUDAGraph()\n"
        "graph.capture_begin(); optimizer.step(); graph.capture_end()\n"
    )
    stand_in = (
        "import sys, torch\n"
        "class Graph:\n"
        "    def capture_begin(self): torch.cuda.is_initialized = lambda: True\n"
        "    def capture_end(self): torch.cuda.is_initialized = lambda: False\n"
        "    def replay(self):\n"
        "        optimizer = sys.modules['__main__'].optimizer\n"
        "        type(optimizer).step.__wrapped__(optimizer)\n"
        "torch.cuda.CUDAGraph = Graph\n"
        "torch.cuda.is_current_stream_capturing = lambda: True\n"
        "del sys.modules['sitecustomize']; sys.path.pop(0); import sitecustomize\n"
    )
    (case.folder / "site/sitecustomize.py").write_text(stand_in)
    script = edited({BEFORE_LOOP: graph + BEFORE_LOOP, STEP: "    graph.replay()\n"})
    shell = ["sh", "-c", 'PYTHONPATH=site:$PYTHONPATH exec "$TESON_PYTHON" "$@"', "sh"]
    run = start(case, "--no-python", *shell, *script, FAULTS="kill:14")
    assert expect(run, 0, f"from step 10 ({MATCHES}").summary()["steps"] == 20


def test_an_optimizer_of_one_rank_makes_no_steps(case, edited):
    probe = (
        "    if step == 7 and rank == 0:\n"
        "        own = torch.optim.SGD([weight := nn.Parameter(torch.ones(3))], 0.1)\n"
        "        for _ in range(30): weight.sum().backward(); own.step()\n"
    )
    run = start(case, *TWO, *edited({STRIKE: STRIKE + probe}), FAULTS="kill:14")
    assert expect(run, 0, f"from step 10 ({MATCHES}").summary()["steps"] == 20


def test_a_disk_with_room_for_one_checkpoint_is_enough(case, edited):
    if subprocess.run(["unshare", "-rm", "true"]).returncode:
        pytest.skip("user namespaces are not allowed here")
    (case.folder / "out").mkdir()
    mount = ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs -o size=2400k none out && "$@"', "sh"]
    script = edited({"(16, 64)": "(16, 4096)", "(64, 16)": "(4096, 16)"})
    run = expect(start(case, *script, prefix=mount), 0, "no room for a second checkpoint")
    assert run.summary()["failures_total"] == 0


def test_a_stop_within_a_save_costs_only_that_save(case, edited):
    torn = (
        "    if step == 8 and not first:\n"
        "        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143)); net.state_dict()\n"
        "        open('out/state.pt', 'wb').write(bytes(9)); print('waiting'); time.sleep(600)\n"
    )
    (run := start(case, *(script := edited({STRIKE: torn})))).wait_text("waiting")
    run.process.terminate()
    expect(run, 1)
    expect(start(case, *script), 0, f"from step 5 ({MATCHES}")


def test_an_error_after_the_last_save_is_not_blamed_on_it(case, edited):
    script = edited({"print_weights(net)": "raise ConnectionError('no upload')"})
    run = expect(start(case, *script), 1, "3 attempts failed")
    assert len(run.lines("metrics.jsonl")) == 20 and "interrupted" not in run.text()


def test_a_caught_error_and_a_dump_of_predictions_leave_the_checkpoints_as_they_are(case, edited):
    others = (
        "    if step == 3: optimizer.state_dict(); torch.save(torch.zeros(9999), 'predictions')\n"
        "    try: step % 5 == 1 and torch.save(net.state_dict(), 'no/backup')\n"
        "    except RuntimeError: pass\n"
    )
    events = expect(start(case, *edited({STRIKE: others})), 0).lines("events.jsonl")
    assert [each["step"] for each in events if each["kind"] == "checkpoint"] == [5, 10, 15, 20]


def test_a_rank_without_steps_does_not_make_old_checkpoints_pile_up(case, edited):
    count = "time.sleep(3); os.system('find run/kept -name state.pt > kept')\n"
    script = edited({STEP: "    rank or optimizer.step()\n", "print_weights(net)\n": count})
    expect(start(case, *TWO, *script, "steps=50"), 0)
    assert len((case.folder / "kept").read_text().split()) <= 2


def test_a_resume_after_many_steps_is_checked(case):
    """By then, the ranks take only one sample a step."""
    run = start(case, *TWO, DDP, "out", "steps=320", FAULTS="kill:314")
    expect(run, 0, f"from step 310 ({MATCHES}", "match up to step 313")


def test_a_first_step_without_rate_or_local_gradient_counts_on_every_rank(case, edited):
    """As with a warm-up, where a rank's flat shard holds only LoRA's first matrices."""
    zeros = "    if step == rank == 1: optimizer.zero_grad(set_to_none=False)\n"
    script = edited({"0.99**n": "min(n, 1)", STEP: zeros + STEP})
    assert expect(start(case, *TWO, *script), 0).summary()["steps"] == 20


def test_nodes_that_find_different_checkpoints_are_named(case):
    options, variables = two_hosts(case)
    script = "[ $RANK$TORCHELASTIC_RESTART_COUNT != 00 ] || { echo 1 > run/state; exit 1; }"
    words = ["--nnodes=2", *options, "--resume={run/state}", "--no-python", "sh", "-c", script]
    expect(
        start(case, *words, **variables),
        0,
        "'run/state', which only some nodes find",
        "where all nodes see them",
    )


def test_open_handles_and_hard_links_see_a_save(case, edited):
    aliases = (
        "    if step == 7: held = open('out/state.pt', 'rb')\n"
        "    if step == 12: assert torch.load(held)['step'] == 10; held.close()\n"
        "    if step == 12: os.link('out/state.pt', 'link')\n"
        "    if step == 17: assert torch.load('link')['step'] == 15\n"
    )
    run = start(case, "--max-restarts=0", "--resume={typo/*}", *edited({STRIKE: aliases}))
    expect(run, 0, "nothing matches {typo/*}")


def test_exported_weights_are_no_reason_to_stop(case, edited):
    script = edited({STRIKE: STRIKE + "    torch.save(net.state_dict(), 'best')\n"})
    expect(start(case, *script, FAULTS="kill:4"), 0, "from step 0", "may have lost work")


def test_a_fold_may_begin_again_from_the_initial_weights(case, edited):
    second_fold = (
        "    if step == 11: net.load_state_dict(initial); optimizer.state.clear()\n" + STRIKE
    )
    initial = "initial = {name: each.clone() for name, each in net.state_dict().items()}\n"
    script = edited({"def save(": initial + "def save(", STRIKE: second_fold})
    assert expect(start(case, *script, FAULTS="kill:14"), 0, "step 10").summary()["steps"] == 20


def handling(name):
    """The ranks agree to save and exit, and a resumed script runs to its end."""
    return {
        BEFORE_LOOP: f"asked = []; signal.signal(signal.{name}, lambda *_: asked.append(1))\n"
        + BEFORE_LOOP,
        STRIKE: "    while step == 8 and not first:\n"
        "        time.sleep(0.1); dist.all_reduce(flag := torch.tensor(len(asked)))\n"
        "        if flag: rank or save(7); dist.barrier(); sys.exit()\n",
    }


def test_sigusr1_reaches_a_script_that_handles_it(case, edited):
    words = ["--signals-to-handle=SIGUSR1", *TWO, *edited(handling("SIGUSR1"))]
    (run := start(case, *words)).wait_step(7, 300)
    run.process.send_signal(signal.SIGUSR1)
    expect(run, 0)
    expect(start(case, *words), 0, f"from step 7 ({MATCHES}")


def test_the_sigterm_of_an_evicted_node_reaches_a_handler(case, edited):
    words = ["--nnodes=2", "--master-port", free_port(), *edited(handling("SIGTERM"))]

    def node(number):
        return start(case, *words, PET_NODE_RANK=number, SLURMD_NODENAME=f"n{number}")

    run = node(0)
    evicted = node(1)
    run.wait_step(7, 300)
    evicted.process.terminate()
    spare = node(2)
    assert expect(run, 0, f"from step 7 ({MATCHES}").summary()["steps"] == 20
    spare.process.kill()
    evicted.process.kill()


@pytest.mark.waits
def test_a_hang_while_loading_ends(case, edited):
    hang = "time.sleep(3600 * (os.environ['TORCHELASTIC_RESTART_COUNT'] == '1') * rank)\n"
    script = edited({BEFORE_LOOP: hang + BEFORE_LOOP})
    run = start(case, *TWO, "--hang-timeout=5", *script, FAULTS="kill:14")
    expect(run, 0, "': hang", f"from step 10 ({MATCHES}")


def test_a_program_that_we_cannot_see_into_is_resumed_while_it_makes_progress(case):
    shell = "sleep 0.1; echo $1 >> starts; echo x > step_$(($1 + 1)); test 0$1 -eq 4"
    run = start(case, "--resume={#step_*}", "--no-python", "sh", "-c", shell, "sh")
    expect(run, 0, "no step was seen")
    assert (case.folder / "starts").read_text() == "\n1\n2\n3\n4\n"


def test_a_restart_is_no_part_of_a_step_and_the_report_has_its_verdict(case, edited):
    script = edited({BEFORE_LOOP: "time.sleep(10 * bool(first))\n" + BEFORE_LOOP})
    run = expect(start(case, *script, FAULTS="kill:14"), 0)
    assert max(each["seconds"] for each in run.lines("metrics.jsonl")[13:]) < 10
    assert re.search(f"resumed from step 10 .{MATCHES}", (run.folder / "report.html").read_text())


def test_lost_weights_are_noticed_although_the_rate_warms_up_from_zero(case, edited):
    script = edited({"0.99**n": "min(n / 5, 1)"})
    expect(start(case, *script, "no_net", FAULTS="kill:14"), 1, "wrong resume")


def test_an_error_after_the_final_export_does_not_repeat_the_training(case, edited):
    ending = "torch.save(net.state_dict(), 'final'); raise PermissionError"
    script = edited({"step % 5 == 0": "False", "print_weights(net)": ending})
    run = expect(start(case, *script), 1, "had exported its weights")
    assert len(run.lines("metrics.jsonl")) == 20


@pytest.mark.cold
def test_a_rank_that_refuses_its_folder_gets_the_blame(case, edited):
    script = edited({BEFORE_LOOP: "if first and rank == 0: sys.exit()\n" + BEFORE_LOOP})
    run = expect(start(case, *TWO, "--max-restarts=1", *script, FAULTS="kill:14"), 1)
    assert re.match("rank 0 .* its script ended .* --resume", run.summary()["reason"]), run.text()


def test_deleting_a_checkpoint_makes_room_for_the_next(case, edited):
    """The run folder is on the same disk, where each file would fit twice, but not all of them."""
    if subprocess.run(["unshare", "-rm", "true"]).returncode:
        pytest.skip("user namespaces are not allowed here")
    save = (
        "    if step % 5 == 0:\n"
        "        __import__('shutil').rmtree(f'{out}/{step - 5}', ignore_errors=True)\n"
        "        net.state_dict(); os.mkdir(f'{out}/{step}')\n"
        "        for part in range(8): open(f'{out}/{step}/{part}', 'wb').write(bytes(2 << 20))\n"
    )
    (case.folder / "out").mkdir()
    mount = ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs -o size=28m none out && "$@"', "sh"]
    run = start(case, "--max-restarts=0", *edited({STRIKE: save}), name="out/run", prefix=mount)
    expect(run, 0, "no room for a second checkpoint")


def test_cached_files_are_neither_staged_nor_kept(case, edited):
    audit = (
        "ours = []\n"
        "sys.addaudithook(lambda name, _: name in ('os.rename', 'os.link') and ours.append(name))\n"
        "def cache(): [torch.save({'x': torch.ones(9)}, f'out/{n}') for n in range(200)]\n"
        "cache(); cache(); assert not ours\n"
    )
    during = "    if step == 3: cache(); assert len(ours) <= 16\n"
    script = edited({BEFORE_LOOP: audit + BEFORE_LOOP, STRIKE: during})
    expect(start(case, "--max-restarts=0", *script), 0)


@pytest.mark.waits
def test_a_slow_import_is_not_taken_for_missing_hooks(case):
    script = "import time; time.sleep(65); print('imported')"
    run = expect(start(case, "--no-python", PYTHON, "-c", script), 0, "imported")
    assert "our hooks" not in run.text()


TRACERS = {
    "jit": "torch.jit.trace(net[0], x).graph",
    "fx": "torch.fx.symbolic_trace(net).graph",
    "export": "torch.export.export(net, (x,)).graph",
    "make_fx": "torch.fx.experimental.proxy_tensor.make_fx(net[0])(x).graph",
    "vmap": "torch.vmap(net[0])(x).sum().item()",
    "grad": "torch.func.grad(lambda x: net[0](x).sum())(x).sum().item()",
}


@pytest.mark.parametrize("tracer", TRACERS)
def test_tracers_and_transforms_see_no_hook(case, edited, tracer):
    if tracer == "jit" and not hasattr(pytest.importorskip("torch").jit, "trace"):
        pytest.skip("torch 2.16 has no TorchScript")
    line = f"    if step == 2: open(f'{{out}}/{{rank}}', 'w').write(str({TRACERS[tracer]}))\n"
    script = edited({STRIKE: line})
    torchrun(case, *TWO, script[0], "plain")
    run = expect(start(case, *TWO, *script), 0)
    assert "Warning" not in run.text() and not warnings_of(run), run.text()
    own, plain = ((case.folder / name / "0").read_text() for name in ("out", "plain"))
    assert re.sub(r"%\d+", "%", own) == re.sub(r"%\d+", "%", plain)
