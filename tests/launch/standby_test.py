"""Replacements that have done their imports ahead of time."""

import signal

import pytest
from harness import HANG_SECONDS, wait_until
from launching import WAITING, launch, plain, send, start, undisturbed_sha
from namespaces import Cluster
from standbys import COMMAND, kill_and_finish, pids, start_warm

pytestmark = pytest.mark.soak


def test_standbys_replace_a_replica_and_a_dead_one_is_passed_over(case):
    expected = undisturbed_sha(case, COMMAND)
    run, (dead, living) = start_warm(case, 2, replicas=2, sets=WAITING, options=["--shards=2"])
    send([dead], signal.SIGKILL)
    wait_until(lambda: dead not in run.processes(), HANG_SECONDS, run.processes)
    assert kill_and_finish(case, run, 3) == expected and "is back" in run.text(), run.text()
    assert f"WORKER {living} 2" in (run.folder / "logs/worker-2.log").read_text()


def test_a_lone_worker_restarts_warm_and_a_dead_controller_leaves_no_standby(case):
    run, (standby,) = start_warm(case, 1)
    send(pids(run, r"WORKER (\d+)"), signal.SIGKILL)
    wait_until(lambda: len(pids(run, r"standby (\d+)")) == 2, HANG_SECONDS, run.text)
    assert standby in pids(run, r"WORKER (\d+)")
    run.process.kill()
    wait_until(lambda: not run.processes(), HANG_SECONDS, run.processes)


def test_a_recovery_brings_a_standby_at_once(case):
    (case.folder / "slow").touch()
    variables = {"TESON_STANDBY_SECONDS": "3600"}
    run = start(case, "run", COMMAND, inject=["kill:replica=0,step=2"], env=variables)
    wait_until(lambda: pids(run, r"standby (\d+)"), HANG_SECONDS, run.text)


def test_a_spare_host_has_a_standby(case):
    expected = undisturbed_sha(case, COMMAND)
    with Cluster(3, case.folder) as cluster:
        options = ["--hosts", ",".join(cluster.hosts), "--nodes=2"]
        prefix = [*cluster.on_near(), "env", f"TESON_SSH={cluster.ssh}"]
        run, standbys = start_warm(
            case, 3, replicas=2, sets=WAITING, options=options, prefix=prefix
        )
        (worker,) = pids(run, r"WORKER (\d+) 1")
        with open(f"/proc/{worker}/stat") as status:
            send([int(status.read().rpartition(")")[2].split()[1])], signal.SIGKILL)  # its agent
        assert kill_and_finish(case, run, 1) == expected
    assert pids(run, r"WORKER (\d+) 1") & standbys


def test_only_imports_and_their_variables_run_ahead(case):
    (case.folder / "own.py").touch()
    ahead = (
        "import os\nos.environ['A'] = '1'\nos.environ.setdefault('B', '')\nfrom torch import nn\n"
    )
    code = "from teson.launch.standby import *; print(*leading_imports(sys.argv[1]), sep='\\n')"
    for last in ("import json, own", "import absent", "os.environ['A'] = f()", "print()"):
        assert plain(case, ["-c", code, f"'docstring'\n{ahead}{last}\nimport re"]) == ahead
    text = launch(case, "run", COMMAND, env={"TESON_STANDBY_SECONDS": "soon"}, status=1).text()
    assert "a whole number or 'off'" in text, text


@pytest.mark.parametrize(
    "rest, imported",
    [
        ("def main(): lazy.absent, lazy.heavy.Trainer(os.environ.get('A'))", ["heavy"]),
        ("lazy.heavy, lazy.draws", []),
        ("lazy.heavy, lazy.exits", []),
        ("os.environ['A'] = f()\nlazy.heavy", []),
        ("f()\nimport patches\nlazy.heavy", []),
    ],
    ids=["named", "draws", "exits", "variable", "import"],
)
def test_lazy_attributes_are_imported_ahead_only_if_that_is_harmless(case, rest, imported):
    modules = {
        "lazy": "def __getattr__(name): return name.startswith('_') or __import__(name)",
        "heavy": "",
        "draws": "import random; random.random()",
        "exits": "import os; os._exit(1)",
    }
    for name, text in modules.items():
        (case.folder / f"{name}.py").write_text(text)
    code = """
import os, sys, lazy
from teson.launch.standby import import_lazy_attributes
del sys.modules["lazy"]  # torch inspects all modules.
import_lazy_attributes(sys.argv[1], {"os": os, "lazy": lazy})
print(*{"heavy", "draws"} & set(sys.modules))
"""
    assert plain(case, ["-c", code, f"import os\n{rest}"]).split() == imported
