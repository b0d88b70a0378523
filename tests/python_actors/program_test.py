"""Whole programs under `teson run`: their output, their hosts, and how they end."""

import json
import re
import signal
import subprocess

import pytest
from actor_programs import PROGRAMS, finish, script, start
from harness import SOURCE, TESON, wait_until
from namespaces import Cluster

pytestmark = pytest.mark.slow

HANGS = """
    probes = this_host().spawn_procs({"n": 2}, name="pool").spawn("probes", Probe)
    probes.start_subprocess.call().get()
    probes.slice(n=1).misbehave.call("hang").get()
"""


def teson(*words):
    return subprocess.run([TESON, *words], check=True, stdout=subprocess.PIPE, text=True).stdout


def test_the_api_behaves_like_monarchs(case):
    text = finish(case, start(case, PROGRAMS / "conformance.py"))
    printed = re.sub(r"\[procs \d\] teson: child.fail .* on purpose\n", "", text)
    assert printed == (PROGRAMS / "conformance.txt").read_text(), text


def test_the_manuals_program_prints_what_it_says(case):
    text = finish(case, start(case, SOURCE / "examples/python/hello_actors.py"))
    assert text == "[110, 111, 12, 13]\n", text


def test_the_tools_show_python_names_and_ctrl_c_ends_everything(case):
    run = start(case, script(case, HANGS))
    run.wait_text("[pool 1] about to hang")
    folder = case.folder / "runs/program.actors"
    wait_until(lambda: "misbehave" in teson("ps", folder), 30, lambda: teson("ps", folder))
    trace = json.loads(teson("trace", folder, "--seconds=0.01", "--output=-"))
    assert "Probe" in str(trace) and "misbehave" in str(trace), trace
    run.process.send_signal(signal.SIGINT)
    assert "KeyboardInterrupt" in finish(case, run, -signal.SIGINT)
    lines = teson("logs", folder).splitlines()
    assert any(line.startswith("pool.1 |") and "about to hang" in line for line in lines), lines


def test_nothing_outlives_a_killed_program(case):
    run = start(case, script(case, HANGS))
    run.wait_text("about to hang")
    run.process.kill()
    finish(case, run, -signal.SIGKILL)


def test_last_messages_are_handled_at_exit(case):
    body = 'this_host().spawn_procs().spawn("probe", Probe).note.broadcast(1)'
    assert finish(case, start(case, script(case, body))) == "[procs 0] cleaned up 1 notes\n"


def test_work_that_is_lost_at_exit_is_named(case):
    body = """
        import teson.actor
        teson.actor.unhandled_fault_hook = lambda failure: None
        this_proc().spawn("slow", Probe).misbehave.broadcast("hang")
        this_proc().spawn("wrong", Probe).misbehave.broadcast("raise")
    """
    text = finish(case, start(case, script(case, body)))
    assert "'slow' is about to be killed" in text and "raised ZeroDivisionError" in text, text


def test_a_global_that_can_be_neither_sent_nor_imported_is_explained_and_ends_the_program(case):
    body = """
        LOCK = threading.Lock()
        class Mine(Probe):
            def locked(self): return LOCK.locked()
        this_host().spawn_procs().spawn("mine", Mine)
        time.sleep(3600)
    """
    text = finish(case, start(case, script(case, body)), 1)
    assert 'under `if __name__ == "__main__":`' in text and "unhandled_fault_hook" in text, text


def test_a_folder_with_other_files_is_left_alone(case):
    (case.folder / "logs/mine").mkdir(parents=True)
    run = start(case, script(case, "this_proc()"), env={"TESON_ACTOR_DIR": str(case.folder)})
    assert "holds other files" in finish(case, run, 1) and (case.folder / "logs/mine").exists()


def bounce_while_the_owner_is_stopped(case, *options, **how):
    body = """
        import pathlib
        probes = cluster_hosts().spawn_procs({"n": 2}).spawn("probes", Probe)
        first, last = probes.slice(hosts=0, n=0), probes.slice(hosts=-1, n=1)
        first.relay.call(last, "echo").get()
        first.bounce.call(last, 4 << 20, pathlib.Path("go")).get()
        pid = last.pid.call_one().get()
        child = last.spawn_child.call_one().get().pid.call_one().get()
        assert os.path.samefile(f"/proc/{pid}/ns/net", f"/proc/{child}/ns/net")
        first.relay.call(this_host().spawn_procs().spawn("home", Probe), "echo").get()
    """
    run, go = start(case, *options, script(case, body), **how), case.folder / "go"
    run.wait_text("[procs 0] ready to bounce")
    run.process.send_signal(signal.SIGSTOP)
    go.touch()
    wait_until(lambda: not go.exists(), 30, run.text)
    run.process.send_signal(signal.SIGCONT)
    finish(case, run)


def test_messages_between_procs_bypass_the_owner(case):
    bounce_while_the_owner_is_stopped(case)


def test_hosts_need_no_shared_folder_and_talk_directly(case):
    with Cluster(2, case.folder, apart=case.folder / "runs") as cluster:
        how = {"prefix": cluster.on("login"), "env": {"TESON_SSH": str(cluster.ssh)}}
        options = "--hosts", "n1,n2", "--listen", "tcp:10.97.54.1:0", "--encrypt"
        bounce_while_the_owner_is_stopped(case, *options, **how)
