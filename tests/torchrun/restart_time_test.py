"""Tesón waits for nothing that cannot come, and tells where the time of a restart went."""

import re

import pytest
from gpu_tools import write_program
from torchrunning import DDP, MATCHES, SCRIPTS, TWO, expect, start

pytestmark = pytest.mark.waits

SSH = 'SLURMD_NODENAME=$1 exec sh -c "$2"'
THREE_HOSTS = ["--nnodes=3", "--hosts=n1,n2,n3", "--listen=tcp:127.0.0.1:0"]


@pytest.mark.slow
def test_a_handler_of_sigterm_is_killed_early_only_if_all_ranks_are_idle(case):
    """The jobs run side by side, since most only wait."""
    ssh = write_program(case.folder / "ssh", SSH)
    jobs = {
        "after_a_kill": (TWO, "kill", "idle", []),
        "after_an_exception": (TWO, "raise", "idle", []),
        "on_several_hosts": (THREE_HOSTS, "kill", "idle", []),
        "own_limit": ([*TWO, "--shutdown-timeout=100"], "kill", "idle", [0]),
        "limit_by_variable": (TWO, "kill", "idle", [0]),
        "one_host_works": (THREE_HOSTS, "raise", "computes", [0, 1]),
        "awaits_a_server": (TWO, "kill", "uploads", [0]),
        "a_thread_works": (TWO, "kill", "joins", [0]),
    }
    runs = {}
    for name, (options, fault, handler, _) in jobs.items():
        (case.folder / name).mkdir()
        words = [*options, SCRIPTS / "teardown.py", fault, handler]
        prefix = ["env", "-C", name]
        if name == "limit_by_variable":
            prefix.append("TORCH_ELASTIC_SHUTDOWN_TIMEOUT=100")
        runs[name] = start(case, *words, name=f"{name}-run", prefix=prefix, TESON_SSH=ssh)
    for name, (_, fault, _, handled) in jobs.items():
        (failure,) = expect(runs[name], 0).summary()["failures"]
        assert ("SIGKILL" if fault == "kill" else "a planted bug") in failure["cause"]
        found = sorted(path.name for path in (case.folder / name).glob("handled-*"))
        assert found == [f"handled-{rank}" for rank in handled], name


@pytest.mark.slow
@pytest.mark.forks("torch")
def test_a_rank_that_has_raised_may_finish_its_save(case):
    (case.folder / "script.py").write_text(
        "import pathlib, threading, time, torch, teson\n"
        "def save():\n"
        "    end = time.monotonic() + 5\n"
        "    while time.monotonic() < end: sum(range(10**5))\n"
        "    pathlib.Path('saved').touch()\n"
        "teson.should_save()\n"
        "threading.Thread(target=save).start()\n"
        "raise ValueError('a planted bug')\n"
    )
    expect(start(case, "--max-restarts=0", "script.py"), 1, "a planted bug")
    assert (case.folder / "saved").exists()


@pytest.mark.soak
@pytest.mark.forks("torch")
def test_the_other_ranks_help_to_finish_that_save(case):
    run = start(case, *TWO, "--max-restarts=0", SCRIPTS / "raises_while_saving.py")
    expect(run, 1, "a planted bug")
    assert (case.folder / "out/.metadata").exists(), run.text()


@pytest.mark.slow
def test_a_restart_does_not_ask_torch_for_the_number_of_ranks_again(case):
    package = case.folder / "stand_in/torch/distributed"
    package.mkdir(parents=True)
    (package.parent / "__init__.py").touch()
    (package / "run.py").write_text(
        "def determine_local_world_size(word):\n"
        f"    print(word, file=open({str(case.folder / 'asked')!r}, 'a'))\n"
        "    return 2\n"
    )
    words = ["--nproc-per-node=gpu", SCRIPTS / "teardown.py", "kill", "idle"]
    expect(start(case, *words, PYTHONPATH=case.folder / "stand_in"), 0, "restarting all ranks")
    assert (case.folder / "asked").read_text() == "gpu\n"


@pytest.mark.soak
@pytest.mark.forks("torch")
def test_each_delay_of_a_restart_is_shown_in_its_phase(case):
    script = DDP.read_text()
    delay = "time.sleep({} * int(os.environ['TORCHELASTIC_RESTART_COUNT']))".format
    script = script.replace("dist.init_process_group", f"{delay(4)}\ndist.init_process_group")
    script = script.replace("torch.manual_seed(0)", f"{delay(3)}\ntorch.manual_seed(0)")
    script = script.replace("    strike(step)", "    time.sleep(2 * (step == 8))\n    strike(step)")
    first_pass = f"hook = net.register_forward_hook(lambda *_: ({delay(5)}, hook.remove())[0])"
    script = script.replace("parts, first =", f"{first_pass}\nparts, first =")
    (case.folder / "script.py").write_text(script)
    run = start(case, *TWO, "script.py", "out", "steps=10", FAULTS="kill:8", PYTHONPATH=SCRIPTS)
    expect(run, 0, MATCHES, "  detection ")
    (resumed,) = (event for event in run.lines("events.jsonl") if event["kind"] == "resumed")
    phases = {name: time / 1000 for name, time in resumed["phases_ms"].items()}
    # A report may be late, which moves some time into the next phase or out of it.
    for name, planted in {"detection": 2, "start-up": 4, "loading": 3, "first step": 5}.items():
        assert phases[name] > planted - 1, phases
    assert phases["host tests"] == 0
    (printed,) = re.findall(r"the restart cost 2 steps and (\S+) s", run.text())
    assert float(printed) == pytest.approx(sum(phases.values()), abs=0.06)
