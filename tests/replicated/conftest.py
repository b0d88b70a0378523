import os
import queue
import resource

import harness
import pytest

from teson import actor


@pytest.fixture
def faults(monkeypatch):
    """Gets the failures that reach this process, which is the main program."""
    found = queue.SimpleQueue()
    monkeypatch.setattr(actor, "unhandled_fault_hook", found.put)
    return found


@pytest.fixture
def spawn(case, faults, session_folder):
    """Spawns replicated actors in the test's folder `run`, and stops them afterwards."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    os.environ.update(
        TESON_ACTOR_DIR=f"{session_folder}/actors-{os.getpid()}",
        TEST_FOLDER=str(case.folder),
        OMP_NUM_THREADS="1",
    )
    spawned = []

    def spawn(cls, *args, sets=(), options=(), **keywords):
        sets = ["train.device=cpu", "cluster.heartbeat_ms=1000", *harness.LENIENT, *sets]
        options = [*options, *(f"--set={each}" for each in sets)]
        keywords.setdefault("run_dir", case.folder / "run")
        hosts = actor.this_host()
        spawned.append(hosts.spawn_replicated("learner", cls, *args, options=options, **keywords))
        return spawned[-1]

    yield spawn
    for each in spawned:
        each.stop().get()
