"""teson.job under a real SLURM, and on emulated ssh hosts."""

import contextlib
import os
import re
import signal
import sys

import pytest
from actor_programs import PROGRAMS, finish, processes, start
from harness import wait_until
from job_programs import PRELUDE, Programs, line
from kubernetes import Kubernetes
from namespaces import Cluster
from slurm import Slurm

pytestmark = pytest.mark.soak

SHOW = """
    job = SlurmJob({"trainer": 2, "generator": 1}, time_limit="30", spares=1)
    state = job.state()
    def where():
        return ":".join(os.getenv(name, "") for name in ("SLURM_JOB_ID", "SLURMD_NODENAME", "TURN"))
    print("hosts", *ask(state.trainer, where), *ask(state.generator, where))
"""


@contextlib.contextmanager
def login_node(case, nodes):
    with Slurm(nodes, case.folder) as slurm:
        with Programs(case, slurm.prefix, slurm.environment()) as programs:
            yield slurm, programs


def wait_for_an_empty_queue(slurm, programs):
    # A lost node keeps its job completing until SLURM sees it down.
    wait_until(lambda: not slurm.run("squeue", "-h"), 300, lambda: slurm.run("squeue"))
    programs.wait_until_nothing_is_left()


def kill_program(case):
    """Kills the program itself, of which the test knows only nsenter."""
    for pid, words in processes(case).items():
        if words[:1] == [sys.executable] and words[-1].endswith(".py"):
            os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("lost", ["n2", "n1"], ids=["a_node", "the_batch_scripts_node"])
def test_three_programs_in_turn_use_one_allocation(case, lost):
    with login_node(case, 4) as (slurm, programs):
        first = programs.run(SHOW, TURN="a", TESON_JOB_SECRET="the program's secret")
        assert line(first, "hosts") == "1:n1:a 1:n2:a 1:n3:a"
        assert "Requeue=0" in slurm.run("scontrol", "show", "job", "1")
        for file in slurm.folder.glob("state/hash.*/job.1/*"):
            assert b"the program's secret" not in file.read_bytes(), file
        assert b"TURN=a" in next(slurm.folder.glob("state/hash.*/job.1/environment")).read_bytes()

        second = programs.start(SHOW + "    pause()", TURN="b")
        second.wait_text("pausing")
        assert line(second.text(), "hosts") == "1:n1:b 1:n2:b 1:n3:b"
        kill_program(case)
        second.wait()
        slurm.kill_node(lost)

        third = programs.run(SHOW + "    job.kill()")
        assert line(third, "hosts") == "1:n1: 1:n2: 1:n3:".replace(lost, "n4")
        assert "requested" not in third
        wait_for_an_empty_queue(slurm, programs)


def test_a_restarted_jupyter_kernel_uses_the_same_allocation(case):
    pytest.importorskip("ipykernel")
    cell = case.folder / "cell.txt"
    cell.write_text(PRELUDE + re.sub(r"(?m)^    ", "", SHOW))
    with login_node(case, 4) as (slurm, programs):
        run = programs.start_command(
            sys.executable,
            PROGRAMS / "scripts/notebook.py",
            cell,
            PYTHONPATH=os.pathsep.join(sys.path + [str(PROGRAMS)]),
        )
        wait_until(lambda: "the kernel was killed" in run.text(), 300, run.text)
        slurm.kill_node("n2")
        (case.folder / "go").touch()
        assert run.wait(300).status == 0, run.text()
        assert re.findall("(?m)^hosts (.*)", run.text()) == [
            *["1:n1: 1:n2: 1:n3:"] * 3,
            "1:n1: 1:n4: 1:n3:",
        ]
        wait_for_an_empty_queue(slurm, programs)


def test_an_unused_allocation_is_released(case):
    with login_node(case, 2) as (slurm, programs):
        programs.run('SlurmJob({"hosts": 2}, idle_timeout=20).state()')
        assert "SLURM job 1" in programs.teson_job()
        wait_for_an_empty_queue(slurm, programs)
        assert programs.teson_job() == "no allocation is running\n"


def test_a_job_that_is_refused_or_never_starts_is_explained(case):
    with login_node(case, 1) as (slurm, programs):
        refused = programs.run('SlurmJob({"a": 1}, partition="none").state()', status=1)
        assert "sbatch has failed" in refused and "nvalid partition" in refused
        held = 'SlurmJob({{"a": 1}}, slurm_args=["--begin", "now+1hour"], {}).state()'
        late = programs.run(held.format("job_start_timeout=2"), status=1)
        assert "has not started within 2 s, and was cancelled" in late
        assert not slurm.run("squeue", "-h")

        run = programs.start(held.format(""))
        run.wait_text("requested SLURM job")
        slurm.run("scancel", re.search(r"SLURM job (\d+)", run.text())[1])
        assert run.wait().status == 1 and "ended before its hosts joined" in run.text()


def test_a_sites_variables_override_neither_arguments_nor_the_environment(case):
    with login_node(case, 1) as (slurm, programs):
        body = """
            job = SlurmJob({"a": 1}, time_limit="7")
            hosts = job.state().a
            names = "MINE", "SLURM_OOM_KILL_STEP"
            print("found", *(ask(hosts, os.getenv, name)[0] for name in names))
            os.system("squeue --noheader --format=limit=%l")
            job.kill()
        """
        text = programs.run(body, MINE="kept", SBATCH_EXPORT="NONE", SBATCH_TIMELIMIT="3")
        assert "found kept 0" in text and "limit=7:00" in text, text
        wait_for_an_empty_queue(slurm, programs)


def test_a_job_has_no_secret_and_is_cancelled_after_its_folder_was_removed(case):
    with login_node(case, 1) as (slurm, programs):
        body = """
            import shutil
            job = SlurmJob({"a": 1})
            (variables,) = ask(job.state().a, lambda: open(f"/proc/{os.getppid()}/environ").read())
            assert "SLURM_JOB_ID=" in variables and "my own secret" not in variables
            shutil.rmtree(".monarch")
            job.kill()
        """
        programs.run(body, TESON_JOB_SECRET="my own secret")
        wait_for_an_empty_queue(slurm, programs)


def test_nodes_without_the_folder_end_the_wait(case):
    with Slurm(2, case.folder, apart=case.folder / "apart") as slurm:
        with Programs(case, slurm.prefix, slurm.environment()) as programs:
            text = programs.run('os.chdir("apart"); SlurmJob({"a": 2}).state()', status=1)
            assert "ended before its hosts joined" in text and "at the same paths" in text
            wait_for_an_empty_queue(slurm, programs)


def test_batch_jobs_run_their_own_programs_and_end_with_their_status(case):
    with login_node(case, 2) as (slurm, programs):
        client = programs.write("""
            job = job_load() if sys.argv[1] == "0" else SlurmJob({"hosts": 2}, job_name="other")
            time.sleep(4)  # longer than the idle timeout
            print("hosts", *ask(job.state().hosts, os.getenv, "SLURM_JOB_ID"))
            job.kill()
            sys.exit(int(sys.argv[1]))
        """)
        text = programs.run(f"""
            for status in 0, 7:
                job = SlurmJob({{"hosts": 2}}, idle_timeout=3)
                job.apply(client_script=f"{{sys.executable}} {client} {{status}}")
                print("submitted", job._slurm_job_id)
        """)
        assert re.findall(r"submitted (\d)", text) == ["1", "2"]
        wait_for_an_empty_queue(slurm, programs)
        for number, status in (1, 0), (2, 7):
            (output,) = case.folder.glob(f"slurm_{number}_monarch_job_*.out")
            assert line(output.read_text(), "hosts") == f"{number} {number}"
            assert not output.with_suffix(".err").read_text()
            assert f"ExitCode={status}:0" in slurm.run("scontrol", "show", "job", str(number))


def test_jobs_are_killed_by_a_handler_that_runs_after_the_runtimes(case):
    with login_node(case, 2) as (slurm, programs):
        programs.run("""
            import atexit
            jobs = [SlurmJob({f"group{number}": 1}) for number in range(2)]
            atexit.register(lambda: [job.kill() for job in jobs])
            def nodes(number):
                hosts = getattr(jobs[number].state(cached_path=None), f"group{number}")
                return ask(hosts, os.getenv, "SLURM_JOB_ID")
            for job in jobs:
                job.apply()
            owner = probes(this_host())
            assert [owner.run.call_one(nodes, number).get() for number in (0, 1)] == [["1"], ["2"]]
            jobs[1].kill()
            assert owner.run.call_one(nodes, 1).get() == ["3"]
        """)
        wait_for_an_empty_queue(slurm, programs)


def test_ssh_hosts_outlive_programs_and_talk_to_a_local_job(case):
    body = """
        local = ProcessJob({"near": 1})
        near = probes(local.state(cached_path=None).near)
        job = SSHJob(spares=["n3"], interface="line")
        job.add_mesh("far", ["n2", "n1"])
        far = probes(job.state().far)
        assert far.relay.call(near, "echo", 7).get().values() == [7, 7]
        assert near.relay.call_one(far.slice(hosts=0), "echo", 8).get() == 8
        where = lambda: os.uname().nodename + os.environ["TURN"]
        print("hosts", *far.run.call(where).get().values())
        local.kill()
    """
    with Cluster(3, case.folder) as cluster:
        with Programs(case, cluster.on("login"), {"TESON_SSH": str(cluster.ssh)}) as programs:
            assert line(programs.run(body, TURN="a"), "hosts") == "n2a n1a"
            cluster.say_as_kernel(
                "n1", "NVRM: Xid (PCI:0000:3b:00): 79, GPU has fallen off the bus."
            )
            second = programs.run(body, TURN="b")
            assert "host 'n1' is unhealthy" in second and line(second, "hosts") == "n2b n3b"
            programs.teson_job("kill")
            assert not processes(case)


def test_hosts_that_ssh_cannot_reach_are_not_taken_for_ended(case):
    body = 'job = SSHJob(interface="line"); job.add_mesh("a", ["n1"]); print(job.state())'
    broken = case.folder / "broken"
    broken.write_text("#!/bin/sh\necho Permission denied >&2\nexit 255\n")
    broken.chmod(0o755)
    with Cluster(1, case.folder) as cluster:
        with Programs(case, cluster.on("login"), {"TESON_SSH": str(cluster.ssh)}) as programs:
            refused = programs.run(body, status=1, TESON_SSH=str(broken))
            assert "cannot start an agent on host 'n1': Permission denied" in refused
            programs.run(body)
            assert "cannot tell whether" in programs.run(body, status=1, TESON_SSH=str(broken))
            assert "attaching to SSHJob" in programs.run(body + "; job.kill()")
            assert not processes(case)


def test_a_kubernetes_job_takes_the_pods_of_the_command_line(case):
    program = case.folder / "pods.py"
    program.write_text((PROGRAMS / "scripts/kubernetes_job.py").read_text())
    with Kubernetes(2, case.folder) as cluster:
        options = "--on=kubernetes", "--nodes=2", "--image=none", "--limits=cpu=1"
        run = start(case, *options, program, prefix=cluster.on_near(), env=cluster.environment())
        text = finish(case, run, seconds=300)
    trainer, judge = re.search(r"pods (\S+) (\S+)", text).groups()
    assert trainer != judge, text
