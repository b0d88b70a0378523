"""teson.job on one machine: allocations that outlive programs, and what they refuse."""

import json
import os
import pickle
import re
import shlex
import signal
import stat
import sys

import pytest
from actor_programs import processes, raised
from harness import TESON, wait_until
from job_programs import Programs, line

from teson.job import ImageSpec, KubernetesJob, LocalJob, ProcessJob, SlurmJob, SSHJob, job_loads

slow = pytest.mark.slow
SHOW = """
    job = ProcessJob({"trainers": 2, "judge": 1}, spares=1)
    state = job.state()
    print("agents", *agents(state.trainers), *agents(state.judge))
"""


@pytest.fixture
def programs(case):
    with Programs(case) as made:
        yield made


def pids_in(text):
    return [int(word) for word in line(text, "agents").split()]


def test_a_second_program_gets_the_same_hosts_and_its_own_variables(programs):
    body = """
        job = ProcessJob({"hosts": 1}, env={"OF_JOB": "job"})
        hosts = job.state().hosts
        print("agents", *agents(hosts))
        names = "CHANGED", "FIRST", "SECOND", "OF_JOB", "TESON_JOB_SECRET"
        print("values", *ask(hosts, lambda: [os.getenv(name) for name in names]))
    """
    first = programs.run(body, CHANGED="1", FIRST="1", TESON_JOB_SECRET="my own secret")
    assert line(first, "values") == "['1', '1', None, 'job', None]"
    assert "python -m teson.job kill" in first and "after 3600 s" in first
    second = programs.run(body + "    job.kill()", CHANGED="2", SECOND="a=b", OF_JOB="shell")
    assert line(second, "values") == "['2', None, 'a=b', 'job', None]"
    assert pids_in(first) == pids_in(second) and len(programs.allocations()) == 1
    assert "gone" not in second and "failed" not in second, second
    programs.wait_until_nothing_is_left()


@slow
def test_a_killed_program_and_a_lost_host_cost_no_new_allocation(programs):
    first = pids_in(programs.run(SHOW))
    (name,) = (folder.name for folder in programs.allocations())
    ranks = [programs.agent_pids()[name, rank] for rank in range(4)]
    assert first == ranks[:3]

    second = programs.start(SHOW + "    pause()")
    second.wait_text("pausing")
    assert pids_in(second.text()) == first
    second.process.kill()
    os.kill(ranks[1], signal.SIGKILL)

    third = programs.run(SHOW)
    assert pids_in(third) == [ranks[0], ranks[3], ranks[2]]
    assert f"host '{name}-3' replaces host 1" in third
    assert name in programs.teson_job() and len(programs.allocations()) == 1
    assert name in programs.teson_job("kill")
    assert not processes(programs.case)
    assert programs.teson_job() == "no allocation is running\n"


@slow
def test_a_spare_replaces_a_host_that_is_lost_under_the_program(programs):
    text = programs.run("""
        import teson.actor
        failures = []
        teson.actor.unhandled_fault_hook = failures.append
        job = ProcessJob({"hosts": 2}, spares=1)
        hosts = job.state().hosts
        kept, lost = agents(hosts)
        os.kill(lost, 9)
        while not failures:
            time.sleep(0.05)
        now = agents(hosts)
        assert now[0] == kept and now[1] not in (kept, lost), (kept, lost, now)
        job.kill()
    """)
    assert "-2' replaces" in text
    programs.wait_until_nothing_is_left()


@slow
def test_several_jobs_come_and_go_also_from_inside_an_actor(programs):
    text = programs.run("""
        first, second = ProcessJob({"a": 1}), ProcessJob({"b": 1})
        a = probes(first.state().a)
        # The actor's copy of the job requests the hosts, and the program's copy shares them.
        (b,) = a.run.call_one(lambda: agents(second.state().b)).get()
        assert second.active and agents(second.state().b) == [b]
        third = a.run.call_one(lambda: ProcessJob({"c": 1})).get()
        c = probes(third.state(cached_path=None).c)
        assert len({b, a.run.call_one(os.getppid).get(), c.run.call_one(os.getppid).get()}) == 3
        assert a.relay.call_one(c, "echo", 7).get() == 7

        old = third.state(cached_path=None).c
        a.run.call_one(third.kill).get()
        assert not third.active
        try:
            old.spawn_procs()
        except RuntimeError as error:
            print("refused:", error)
        assert agents(third.state(cached_path=None).c)
        third.kill()
        print("agents", a.run.call_one(os.getppid).get(), b)
    """)
    assert "was killed; call job.state() again" in line(text, "refused:")
    again = programs.run("""
        jobs = ProcessJob({"b": 1}), ProcessJob({"a": 1})
        b, a = agents(jobs[0].state().b), agents(jobs[1].state().a)
        print("agents", *a, *b)
        for job in jobs:
            job.kill()
    """)
    assert pids_in(again) == pids_in(text)
    programs.wait_until_nothing_is_left()


@slow
def test_stop_keeps_hosts_and_shutdown_releases_them(programs):
    programs.run("""
        def lives(probe):
            try:
                return bool(probe.pid.call().get())
            except SupervisionError:
                return False
        job = ProcessJob({"a": 1, "b": 1})
        state = job.state()
        a, b, own = probes(state.a), probes(state.b), probes(this_host())
        child = own.run.call_one(lambda: probes(state.a)).get()
        beside = a.spawn_child.call_one().get()
        state.a.stop().get()
        assert [lives(each) for each in (a, child, beside, b, own)] == [0, 0, 0, 1, 1]
        a = probes(state.a)
        state.a.shutdown().get()
        assert not lives(a) and lives(b) and job.active
        try:
            state.a.spawn_procs()
        except RuntimeError as error:
            assert "shut down" in str(error)
        else:
            raise AssertionError("hosts that were shut down have started procs")
        async def leave():
            async with state.b:
                pass
        asyncio.run(leave())
        assert not job.active and not lives(b) and lives(own)
    """)
    assert not processes(programs.case)


@slow
def test_a_changed_specification_and_a_second_program_are_refused(programs):
    body = """
        job = ProcessJob({"hosts": 1})
        hosts = job.state().hosts
        try:
            ProcessJob({"hosts": 2}).state()
        except RuntimeError as error:
            print("own:", error)
        pause()
        print("agents", *agents(hosts))
        shutdown_context().get()
        pause("end")
    """
    first = programs.start(body)
    first.wait_text("pausing")
    assert "meshes={'hosts': 1}, not {'hosts': 2}" in line(first.text(), "own:")
    renamed = programs.run('ProcessJob({"other": 1}).state()', status=1)
    assert "another specification" in renamed and "teson.job kill" in renamed
    rival = """
        job = ProcessJob({"hosts": 1})
        try:
            print("agents", *agents(job.state().hosts))
        finally:
            job.kill()
    """
    refused = programs.run(rival, status=1)
    assert "only one program at a time" in refused and str(first.process.pid) in refused
    loaded = programs.run(rival.replace('ProcessJob({"hosts": 1})', "job_load()"), status=1)
    assert "only one program at a time" in loaded and "keeps running" in loaded
    (programs.case.folder / "go").touch()
    first.wait_text("pausing for end")
    assert pids_in(programs.run(rival)) == pids_in(first.text())
    assert len(programs.allocations()) == 1


@slow
def test_a_job_is_killed_after_its_folder_was_removed(programs):
    programs.run("""
        import shutil
        job = ProcessJob({"hosts": 2})
        job.state()
        shutil.rmtree(".monarch")
        assert job.active
        job.kill()
    """)
    assert not processes(programs.case)


@slow
def test_an_allocation_is_cancelled_after_its_project_was_renamed(programs):
    programs.run('os.mkdir("old"); os.chdir("old"); ProcessJob({"hosts": 1}).state()')
    moved = (programs.case.folder / "old").rename(programs.case.folder / "new")
    (folder,) = moved.glob(".monarch/allocations/*")
    text = programs.teson_job("kill", f"new/../new/.monarch/allocations/{folder.name}")
    assert text == f"cancelled ProcessJob {folder.name}\n" and not processes(programs.case)


@slow
def test_damaged_files_are_named_and_keep_no_other_allocation_running(programs):
    body = 'ProcessJob({"hosts": 1}).state()'
    programs.run(body)
    (folder,) = programs.allocations()
    (folder / "variables.json").write_text("")
    assert "variables.json' is damaged; cancel the job" in programs.run(body, status=1)
    (programs.case.folder / ".monarch/job_state.pkl").write_text("")
    assert "cancel what `python -m teson.job` still lists" in programs.run(body, status=1)
    first_in_order = folder.with_name("0")
    first_in_order.mkdir(0o700)
    (first_in_order / "job.json").write_text("")
    text = programs.teson_job("kill", status=1)
    assert "0/job.json' is damaged" in text and f"cancelled ProcessJob {folder.name}" in text
    assert not processes(programs.case)


@slow
def test_the_printed_command_works_where_only_teson_run_finds_the_package(programs):
    program = programs.write('ProcessJob({"hosts": 1}).state()')
    text = programs.run_command(TESON, "run", program)
    first, *words = shlex.split(re.search("To cancel it: (.*)", text)[1])
    assert first == "teson"
    assert "cancelled" in programs.run_command(TESON, *words, PYTHONPATH="")
    assert not processes(programs.case)


@slow
def test_a_loaded_job_has_the_settings_of_its_last_program(programs):
    for health in "observe", "ignore":
        programs.run(f'ProcessJob({{"hosts": 1}}, health="{health}").state()')
        text = programs.run('print("saved", job_load().dumps())')
        assert f'"health": "{health}"' in line(text, "saved")
    assert len(programs.allocations()) == 1


def test_a_working_directory_without_room_for_the_files_is_explained(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / ".monarch").touch()  # Permissions would not stop root.
    for request in ProcessJob({"a": 1}).apply, ProcessJob({"a": 1}).state:
        raised(OSError, request, "a working directory that you can write to")


@slow
def test_an_agent_of_another_version_is_named(programs):
    programs.run('ProcessJob({"hosts": 1}).state()')
    (folder,) = programs.allocations()
    (folder / "host-0.version").write_text("0.1.0\n")
    text = programs.run("job_load().state()", status=1)
    assert "host 0 runs an agent of Tesón 0.1.0, but this program uses" in text
    programs.run("job_load().kill()")
    assert not processes(programs.case)


@pytest.mark.soak
def test_too_few_hosts_end_the_wait(programs):
    programs.run('ProcessJob({"hosts": 2}).state()')
    (name,) = (folder.name for folder in programs.allocations())
    os.kill(programs.agent_pids()[name, 1], signal.SIGSTOP)
    impatient = "import teson.job.allocation as a; a.JOIN_SECONDS_MAX = 20; job_load().state()"
    assert "host 1 has not joined within 20 s" in programs.run(impatient, status=1)
    (programs.allocations()[0] / "host-1.version").unlink()
    never_started = programs.run(impatient.replace("JOIN", "START"), status=1)
    assert "host 1 has not joined" in never_started and "lacks Tesón" in never_started
    os.kill(programs.agent_pids()[name, 1], signal.SIGKILL)
    assert "needs 2 hosts, and has only 1 left" in programs.run("job_load().state()", status=1)


@slow
def test_an_unused_allocation_ends_and_a_used_one_does_not(programs):
    body = """
        job = ProcessJob({"hosts": 1}, idle_timeout=15)
        hosts = job.state().hosts
        time.sleep(float(os.environ["SECONDS_TO_WAIT"]))
        print("agents", *agents(hosts))
    """
    first = programs.run(body, SECONDS_TO_WAIT="17")
    programs.wait_until_nothing_is_left()
    assert "has ended" in programs.run("job_load().state()", status=1)
    assert pids_in(programs.run(body, SECONDS_TO_WAIT="0")) != pids_in(first)


@slow
def test_the_secret_is_private_and_lasts_for_one_program(programs):
    body = 'ProcessJob({"hosts": 1}).state(); pause(os.environ["GO"])'
    secrets = []
    for name in "first", "second":
        run = programs.start(body, GO=name)
        run.wait_text("pausing")
        (folder,) = programs.allocations()
        attachment = folder / "attachment"
        address, secret, *_ = attachment.read_bytes().split(b"\0")
        assert address.startswith(b"tcp:127.0.0.1:")
        assert [stat.S_IMODE(each.stat().st_mode) for each in (folder, attachment)] == [
            0o700,
            0o600,
        ]
        files = (each for each in programs.case.folder.rglob("*") if each.is_file())
        assert [each for each in files if secret in each.read_bytes()] == [attachment]
        secrets.append(secret)
        (programs.case.folder / name).touch()
        assert run.wait().status == 0 and not attachment.exists()
    assert secrets[0] != secrets[1]

    attachment.write_bytes(address + b"\0" + secret + b"\0")
    attachment.chmod(0o666)
    log = folder / "host-0.log"
    wait_until(lambda: "and mode 666" in log.read_text(), 60, log.read_text)
    folder.chmod(0o777)
    assert "others can write there" in programs.run(body, status=1)


@slow
def test_every_job_class_takes_the_hosts_of_the_command_line(programs):
    program = programs.write("""
        everyone = agents(cluster_hosts())
        ssh, pods = SSHJob(), KubernetesJob(namespace="default")
        ssh.add_mesh("a", ["x", "y"])
        pods.add_mesh("a", 2, image_spec=ImageSpec("image"))
        local = LocalJob(["own"])
        assert agents(local.state().own) == everyone[:1]
        emulated = ProcessJob({"a": 2}, env={"A": "1"})
        for job in SlurmJob({"a": 2}, partition="gpu"), emulated, ssh, pods:
            assert agents(job.state().a) == everyone[1:], job
            try:
                SlurmJob({"more": 1}).state()
            except RuntimeError as error:
                assert "supplies 3, and other jobs hold 3; give it 4" in str(error), error
            else:
                raise AssertionError("a host was given to two jobs")
            job.kill()
    """)
    ssh = programs.case.folder / "ssh"
    ssh.write_text('#!/bin/sh\nSLURMD_NODENAME=$1 exec sh -c "$2"\n')
    ssh.chmod(0o755)
    options = "--hosts=a,b,c", "--listen=tcp:127.0.0.1:0"
    text = programs.run_command(TESON, "run", *options, program, TESON_SSH=str(ssh))
    assert re.findall(r"(\w+) of this (\w+) is ignored", text) == [("env", "ProcessJob")]
    programs.wait_until_nothing_is_left()
    assert not programs.allocations()


@slow
def test_a_local_job_gives_this_host_and_runs_a_client(programs):
    client = programs.write('print("agents", *agents(job_load().state().b), os.getpid())')
    programs.run(f"""
        job = LocalJob(["a", "b"])
        job.apply(client_script="{client}")
        assert job.process.wait() == 0 and agents(job.state().a) == [os.getpid()]
    """)
    (log,) = programs.case.folder.glob(".monarch/logs/*/stdout.log")
    parent, program = pids_in(log.read_text())
    assert parent == program


def test_a_kubernetes_job_prints_the_command_to_use(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["rl.py", "--steps", "3"])
    job = KubernetesJob(namespace="lab")
    job.add_mesh("a", 2, image_spec=ImageSpec("lab/rl:1", resources={"nvidia.com/gpu": 4}))
    job.add_mesh("b", 1)
    command = "teson run --on kubernetes --image lab/rl:1 --nodes 3 --limits nvidia.com/gpu=4"
    raised(RuntimeError, job.state, command, "rl.py --steps 3")


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: ProcessJob({"a": 0}), "the hosts of mesh 'a': expected an integer from 1"),
        (lambda: ProcessJob(2), "meshes: expected a dict"),
        (lambda: SlurmJob(["a"]), "meshes: expected a dict"),
        (lambda: ProcessJob({"a": 1}, env=["A=1"]), "env: expected a dict"),
        (lambda: SlurmJob({"a": 1}, job_start_timeout="60"), "job_start_timeout: expected"),
        (lambda: SlurmJob({"a": 1}, deep_check=["check"]), "deep_check: expected a string"),
        (lambda: SlurmJob({"a": 1}, job_name=None), "job_name: expected"),
        (lambda: SlurmJob({"a": 1}, slurm_args=["#SBATCH -p a"]), "slurm_args: expected options"),
        (lambda: ProcessJob({"a": 1}, spares=-1), "spares: expected"),
        (lambda: ProcessJob({"a": 1}, idle_timeout=0), "idle_timeout: expected"),
        (lambda: ProcessJob({"a": 1}, env={"A": 1}), "env: expected a string"),
        (lambda: ProcessJob({"a": 1}, health="off"), "health: expected one of"),
        (lambda: ProcessJob({"a": 1}).apply("train.py"), "cannot run a client_script"),
        (lambda: SlurmJob({"a": 1}, slurm_args="--mem=1"), "slurm_args: expected a list"),
        (lambda: SlurmJob({"a": 1}, partition="a\nb"), "partition: expected a number or a line"),
        (lambda: SlurmJob({"a": 1}, out_of_cluster=True), "login node"),
        (lambda: SSHJob().add_mesh("a", "n1"), "hosts: expected a list"),
        (lambda: SSHJob().add_mesh("a", ["-v"]), "expected a host's name"),
        (lambda: SSHJob(spares=["n1"]).add_mesh("a", ["n1"]), "has 'n1' already"),
        (lambda: SSHJob().apply(), "call add_mesh first"),
        (lambda: job_loads(pickle.dumps([])), "is a pickle"),
        (lambda: job_loads(b'{"format": "teson.job 1", "jobs": [[]]}'), "holds no job"),
    ],
)
def test_bad_input_is_explained(make, words):
    raised((ValueError, TypeError, RuntimeError), make, words)


def test_a_job_is_saved_as_json():
    for job in LocalJob(["a"]), SlurmJob({"a": 2}, partition="gpu", spares=1):
        (saved,) = json.loads(job.dumps())["jobs"]
        loaded = job_loads(job.dumps())
        assert saved["kind"] == type(job).__name__ and type(loaded) is type(job)
        assert loaded.dumps() == job.dumps() and not loaded.active
    checked = SlurmJob({"a": 1}, deep_check="burn-in", interface="ib0")
    (saved,) = json.loads(job_loads(checked.dumps()).dumps())["jobs"]
    assert saved["settings"] == {"deep_check": "burn-in", "interface": "ib0"}
