"""What actors start besides other actors: child processes and background tasks."""

import os
import signal

import pytest
from actor_programs import finish, script, start
from harness import wait_until

pytestmark = pytest.mark.slow

# The server escapes in every way: it gets a session of its own, and has no parent or variables.
SERVERS = """
    import teson.actor
    teson.actor.unhandled_fault_hook = lambda failure: None

    def start_server(*wrapper):
        script = "sleep 3600 >/dev/null & echo $!"
        words = [*wrapper, "/bin/sh", "-c", script]
        return int(subprocess.check_output(words, env={}, start_new_session=True))

    meshes = [this_host().spawn_procs() for _ in range(2)]
    doomed, neighbour = (procs.spawn("probe", Probe) for procs in meshes)
    print(
        doomed.run.call_one(start_server).get(),
        neighbour.run.call_one(start_server).get(),
        doomed.run.call_one(start_server, "/usr/bin/prlimit", "--locks=unlimited").get(),
        "have started",
    )
"""
ENDS = {
    "crash": "doomed.misbehave.call_one('segfault').exception()",
    "stop": "meshes[0].stop().get()",
}


def is_running(pid):
    try:
        with open(f"/proc/{pid}/stat") as stat:
            return stat.read().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@pytest.mark.parametrize("end", ENDS)
def test_a_server_ends_with_its_own_proc_and_with_a_killed_program(case, end):
    run = start(case, script(case, f"{SERVERS}\n    {ENDS[end]}\n    time.sleep(3600)"))
    run.wait_text("have started")
    doomed, neighbours, exempt = map(int, run.text().split()[:3])
    try:
        wait_until(lambda: not is_running(doomed), 60, run.text)
        assert is_running(neighbours)
        run.process.kill()
        finish(case, run, -signal.SIGKILL)
        wait_until(lambda: not is_running(neighbours), 60, run.text)
        assert is_running(exempt)
    finally:
        for pid in filter(is_running, (doomed, neighbours, exempt)):
            os.kill(pid, signal.SIGKILL)


def test_a_shared_tensor_outlives_the_proc_that_made_it(case):
    """torchstore shares tensors this way. The proc starts a daemon of torch's for them."""
    pytest.importorskip("torch")
    body = """
        import torch

        def share():
            sys.weights = torch.ones(2)
            return sys.weights.untyped_storage()._share_filename_cpu_()

        procs = this_host().spawn_procs()
        manager, name, size = procs.spawn("probe", Brief).run.call_one(share).get()
        storage = torch.UntypedStorage._new_shared_filename_cpu(manager, name, size)
        procs.stop().get()
        time.sleep(0.5)
        print(name.decode(), torch.empty(0).set_(storage).tolist())
        del storage
    """
    name, values = finish(case, start(case, script(case, body)), seconds=300).split(" ", 1)
    assert values == "[1.0, 1.0]\n" and not os.path.exists(f"/dev/shm{name}")


@pytest.mark.parametrize("kind", ["def", "async def"])
def test_a_child_of_bootstrap_lives_as_long_as_its_proc(case, kind):
    body = f"""
        {kind} start_child():
            die_with_parent = lambda: ctypes.CDLL(None).prctl(1, 9)  # PR_SET_PDEATHSIG, SIGKILL
            sys.child = subprocess.Popen(["sleep", "3600"], preexec_fn=die_with_parent)

        probe = this_host().spawn_procs(bootstrap=start_child).spawn("probe", Brief)
        print(probe.run.call_one(lambda: (time.sleep(0.5), sys.child.poll())[1]).get())
    """
    assert finish(case, start(case, script(case, body))) == "None\n"


def test_only_a_failed_task_that_nobody_awaits_is_reported(case):
    body = """
        async def fail(text):
            raise MemoryError(text)

        class Engine(Actor):
            @endpoint
            async def start(self):
                try:
                    await asyncio.create_task(fail("awaited"))
                except MemoryError:
                    pass
                await asyncio.gather(fail("gathered"), return_exceptions=True)
                self.cancelled = asyncio.create_task(asyncio.sleep(3600))
                self.cancelled.cancel()
                self.task = asyncio.create_task(fail("the engine's loop"))

        this_host().spawn_procs().spawn("engine", Engine).start.call_one().get()
        time.sleep(3600)
    """
    run = start(case, script(case, body))
    run.wait_text("MemoryError: the engine's loop")
    run.process.send_signal(signal.SIGINT)
    text = finish(case, run, -signal.SIGINT)
    assert text.count("a background task of engine (rank 0) has failed") == 1, text
    assert "in fail" in text and text.count("MemoryError: ") == 1, text


def test_a_breakpoint_in_a_proc_is_explained(case):
    body = """
        def debug():
            breakpoint()
            return 1

        probe = this_host().spawn_procs().spawn("probe", Brief)
        print(probe.run.call_one(debug).exception())
    """
    text = finish(case, start(case, script(case, body), env={"PYTHONBREAKPOINT": ""}))
    assert "do not work in a proc" in text and "this_proc().spawn" in text, text
