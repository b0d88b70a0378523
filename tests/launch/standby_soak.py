"""Replacements that have done their imports ahead of time."""

import re
import signal

from harness import HANG_SECONDS, main, wait_until
from launching import SCRIPTS, launch, plain, send, sha_of, start
from namespaces import Cluster

COMMAND, WAITING = [SCRIPTS / "warm.py"], ["cluster.min_replicas=2"]


def pids(run, pattern):
    text = "".join(path.read_text() for path in run.folder.glob("logs/*.log"))
    return {int(pid) for pid in re.findall(pattern, text)}


def start_warm(case, count, command=COMMAND, env=None, **arguments):
    """Returns a slowed run, once it has so many standbys, and these."""
    (case.folder / "slow").touch()
    run = start(
        case, "run", command, env={"TESON_STANDBY_SECONDS": "0", **(env or {})}, **arguments
    )
    wait_until(lambda: len(pids(run, r"standby (\d+)")) >= count, HANG_SECONDS, run.text)
    return run, pids(run, r"standby (\d+)")


def kill_and_finish(case, run, rank):
    send(pids(run, rf"WORKER (\d+) {rank}"), signal.SIGKILL)
    (case.folder / "slow").unlink()
    assert len(run.wait().summary()["failures"]) == 1, run.text()
    wait_until(lambda: not run.processes(), HANG_SECONDS, run.processes)
    return sha_of(run)


def standbys_replace_a_replica_and_a_dead_one_is_passed_over(case):
    expected = sha_of(launch(case, "one", COMMAND))
    run, (dead, living) = start_warm(case, 2, replicas=2, sets=WAITING, options=["--shards=2"])
    send([dead], signal.SIGKILL)
    wait_until(lambda: dead not in run.processes(), HANG_SECONDS, run.processes)
    assert kill_and_finish(case, run, 3) == expected and "is back" in run.text(), run.text()
    assert f"WORKER {living} 2" in (run.folder / "logs/worker-2.log").read_text()


def a_lone_worker_restarts_warm_and_a_dead_controller_leaves_no_standby(case):
    run, (standby,) = start_warm(case, 1)
    send(pids(run, r"WORKER (\d+)"), signal.SIGKILL)
    wait_until(lambda: len(pids(run, r"standby (\d+)")) == 2, HANG_SECONDS, run.text)
    assert standby in pids(run, r"WORKER (\d+)")
    run.process.kill()
    wait_until(lambda: not run.processes(), HANG_SECONDS, run.processes)


def a_spare_host_has_a_standby(case):
    expected = sha_of(launch(case, "one", COMMAND))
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


def only_imports_and_their_variables_run_ahead(case):
    (case.folder / "own.py").touch()
    ahead = (
        "import os\nos.environ['A'] = '1'\nos.environ.setdefault('B', '')\nfrom torch import nn\n"
    )
    code = "from teson.launch.standby import *; print(*leading_imports(sys.argv[1]), sep='\\n')"
    for last in ("import json, own", "import absent", "os.environ['A'] = f()", "print()"):
        assert plain(case, ["-c", code, f"'docstring'\n{ahead}{last}\nimport re"]) == ahead
    text = launch(case, "run", COMMAND, env={"TESON_STANDBY_SECONDS": "soon"}, status=1).text()
    assert "a whole number or 'off'" in text, text


if __name__ == "__main__":
    main(
        standbys_replace_a_replica_and_a_dead_one_is_passed_over,
        a_lone_worker_restarts_warm_and_a_dead_controller_leaves_no_standby,
        a_spare_host_has_a_standby,
        only_imports_and_their_variables_run_ahead,
    )
