"""Which host gets which ranks under `teson torchrun`, and which one is blamed for a hang."""

import ctypes
import os
import pickle
import re
import signal
import subprocess
import textwrap
import time

import pytest
from gpu_tools import write_program
from harness import TESON, wait_until
from interpreter import PYTHON
from namespaces import NOBODY, Cluster, ip
from sweeps import sample
from torchrunning import (
    DDP,
    MATCHES,
    SCRIPTS,
    TWO,
    command,
    environment,
    expect,
    free_port,
    start,
)

pytestmark = [pytest.mark.soak, pytest.mark.waits]

ASYNCHRONOUS = SCRIPTS / "asynchronous.py"
# The rank whose host has the fault, the fault, and the script's timeout.
TRIALS = [
    (3, "drops", 1800),
    (0, "20mbit", 1800),
    (1, "drops", 30),
    (5, "10mbit", 1800),
    (0, "drops", 30),
    (2, "20mbit", 1800),
    (5, "drops", 30),
    (4, "5mbit", 1800),
    (2, "drops", 30),
    (1, "10mbit", 1800),
]


def start_with_a_spare(case, cluster, *words, **variables):
    options = [f"--nnodes={len(cluster.hosts) - 1}", "--hosts", ",".join(cluster.hosts)]
    variables |= {"TESON_SSH": cluster.ssh, "GLOO_SOCKET_IFNAME": "line", "OMP_NUM_THREADS": 1}
    variables["RES_OPTIONS"] = "attempts:0"  # These hosts have no name server.
    return start(case, *options, *words, prefix=cluster.on_near(), **variables)


def hosts_by_rank(run, attempt):
    found = re.findall(rf"attempt {attempt}: rank (\d) is on (\w+)", run.text())
    return [host for _, host in sorted(found)]


def blamed(run):
    return [event["host"] for event in run.lines("events.jsonl") if event["kind"] == "evidence"]


def drop_training_traffic(cluster, host):
    """What it sends to the controller still arrives."""
    for number, _ in enumerate(cluster.hosts, start=2):
        address = [f"10.97.54.{number}", "lladdr", NOBODY, "dev", "line", "nud", "permanent"]
        ip("-n", cluster.prefix + host, "neighbour", "replace", *address)


@pytest.mark.parametrize(
    ("rank", "fault", "timeout"), sample(TRIALS[::2], 1) + sample(TRIALS[1::2], 1)
)
def test_the_host_with_the_bad_link_is_replaced(case, rank, fault, timeout):
    (case.folder / "hold").touch()
    with Cluster(7, case.folder) as cluster:
        # Without `--resume`, Tesón would leave a deadlock to the script's timeout of 30 minutes.
        run = start_with_a_spare(case, cluster, "--resume=flag", ASYNCHRONOUS, timeout)
        run.wait_step(14, 600)
        hosts = hosts_by_rank(run, 0)
        assert hosts == sorted(hosts) and len(hosts) == 6, run.text()
        bad = hosts[rank]
        if fault == "drops":
            drop_training_traffic(cluster, bad)
        else:
            cluster.limit(fault, [bad])
        (case.folder / "hold").unlink()
        wait_until(lambda: "ended after step" in run.text() or blamed(run), 600, run.text)
        assert blamed(run) == [bad], run.text()
        expect(run.wait(600), 0, "resumed from step")
    print(run.text())
    (hosts[rank],) = set(cluster.hosts) - set(hosts)
    assert hosts_by_rank(run, 1) == hosts and blamed(run) == [bad], run.text()
    assert "the others wait for" not in run.text().replace("straggler: the others", "")


def test_a_deadlock_in_the_script_costs_no_host(case):
    with Cluster(4, case.folder) as cluster:
        run = start_with_a_spare(case, cluster, "--hang-timeout=15", ASYNCHRONOUS, 1800, "deadlock")
        expect(run.wait(900), 0)
    assert run.text().count("all hosts pass their tests") == 2, run.text()
    assert [each["cause"] for each in run.summary()["failures"]] == ["hang of all ranks"] * 2
    assert hosts_by_rank(run, 0) == hosts_by_rank(run, 2) and not blamed(run), run.text()


def test_the_hosts_are_not_tested_if_one_is_known_to_be_unhealthy(case):
    (case.folder / "hold").touch()
    meeting = ["--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    healthy = "echo '00000000:18:00.0, 0, Not Active, Not Active, P0'"
    driver = f"[ -e {case.folder}/broken-$SLURMD_NODENAME ] && exit 15; {healthy}"
    write_program(case.folder / "nvidia-smi", driver)

    def node(rank):  # GPUs are checked once a minute.
        words = [*meeting, f"--node-rank={rank}", "--hang-timeout=90", ASYNCHRONOUS, 1800]
        path = f"{case.folder}:{os.environ['PATH']}"
        return start(case, *words, SLURMD_NODENAME=f"n{rank}", PATH=path)

    run = node(0)
    node(1)
    run.wait_step(1, 600)
    node(2)
    run.wait_step(14, 600)
    (case.folder / "broken-n1").touch()
    wait_until(lambda: "ended after step" in run.text(), 600, run.text)
    (case.folder / "hold").unlink()
    expect(run, 0, "host 'n1' is unhealthy", "faulty host 'n1': hang", "resumed from step 10")
    assert "the hosts are tested" not in run.text()


def script_whose_checker_meets(case, lines):
    """It deadlocks once. In its Python, the checker runs the `lines` before each all-reduce."""
    (case.folder / "checker.py").write_text(
        "import os, runpy, sys, time, torch\n"
        "rank, plain = int(os.environ['RANK']), torch.distributed.all_reduce\n"
        f"def all_reduce(values):\n{textwrap.indent(lines, ' ')}\n plain(values)\n"
        "torch.distributed.all_reduce = all_reduce\n"
        "del sys.argv[0]; sys.path.append(os.path.dirname(sys.argv[0]))\n"
        "runpy.run_path(sys.argv[0], run_name='__main__')\n"
    )
    python = write_program(case.folder / "python", f'exec {PYTHON} checker.py "$@"')
    script = case.folder / "script.py"
    text = ASYNCHRONOUS.read_text().replace("attempt < 2", "attempt < 1")
    script.write_text(f"import sys; sys.executable = '{python}'\n{text}")
    return script


def test_the_only_spare_replaces_the_faulty_host_and_not_a_doubtful_one(case):
    lines = "if rank == 3: values.zero_()\nif rank == 0: raise MemoryError"
    script = script_whose_checker_meets(case, lines)
    with Cluster(5, case.folder) as cluster:
        run = start_with_a_spare(case, cluster, "--hang-timeout=15", script, 1800, "deadlock")
        expect(run.wait(600), 0, "gives wrong sums", "no verdict on 1 of 4 hosts")
    hosts = hosts_by_rank(run, 0)
    assert hosts_by_rank(run, 1) == [*hosts[:3], *set(cluster.hosts) - set(hosts)], run.text()


@pytest.mark.parametrize(
    ("gpu", "evidence"),
    [("time.sleep(600)", "by itself, the test hangs"), ("raise MemoryError", "")],
    ids=["hangs", "lacks_memory"],
)
def test_a_host_that_fails_by_itself_is_left_but_only_a_hang_is_evidence(case, gpu, evidence):
    script = script_whose_checker_meets(case, f"if rank == 1: {gpu}")
    with Cluster(3, case.folder) as cluster:
        run = start_with_a_spare(case, cluster, "--hang-timeout=15", script, 1800, "deadlock")
        expect(run.wait(600), 0, evidence or "no verdict on 1 of 2 hosts")
    kept, bad = hosts_by_rank(run, 0)
    assert blamed(run) == ([bad] if evidence else []), run.text()
    assert hosts_by_rank(run, 1) == [kept, *set(cluster.hosts) - {kept, bad}], run.text()


def test_the_flight_recorder_of_gloo_is_saved(case):
    """tests/cuda/mock_torchrun_test.py has those of NCCL."""
    options = ["--hang-timeout=30", "--max-restarts=0"]
    run = start(case, *TWO, *options, ASYNCHRONOUS, 1800, "deadlock").wait(300)
    entries = pickle.loads((run.folder / "logs/flight-gloo/rank_1").read_bytes())["entries"]
    assert [each["profiling_name"] for each in entries].count("gloo:all_reduce") == 2 * 14


@pytest.mark.forks("torch")
def test_a_hang_within_a_step_ends_by_default(case):
    run = start(case, *TWO, "--resume=flag", DDP, "out", "hangs_in_forward")
    expect(run.wait(600), 0, MATCHES, "rank 1 on", "unfinished: gloo:all_reduce")
    assert re.search(r"no rank has moved within a step for 12[01] s", run.text()), run.text()


def test_ranks_follow_node_rank_and_a_spare_takes_the_vacant_one(case):
    meeting = ["--nnodes=3", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    say = "echo attempt $TORCHELASTIC_RESTART_COUNT: rank $RANK is on $SLURMD_NODENAME"
    script = ["--no-python", "sh", "-c", f"{say}; [ $RANK = 2 ] || exec sleep 600"]

    def node(rank, name):
        launcher = start(case, *meeting, f"--node-rank={rank}", *script, SLURMD_NODENAME=name)
        wait_until(lambda: f"host {name}" in command("ps", launcher.folder), 60, launcher.text)
        return launcher

    run = node(0, "d")
    node(2, "b")
    lost = node(1, "c")
    wait_until(lambda: hosts_by_rank(run, 0) == ["d", "c", "b"], 60, run.text)
    wait_until(lambda: "rank 2:\n  has exited" in command("stacks", run.folder), 60, run.text)
    node(3, "a")
    lost.process.kill()
    wait_until(lambda: hosts_by_rank(run, 1) == ["d", "a", "b"], 60, run.text)
    run.process.terminate()
    for each in case.runs:
        each.wait()


def test_a_launcher_under_nohup_outlives_sighup_and_the_schedulers_warning(case):
    meeting = ["--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    script = ["--no-python", "sh", "-c", "touch began-$RANK; until [ -e end ]; do sleep 0.1; done"]
    first, second = (
        start(case, *meeting, f"--node-rank={rank}", *script, prefix=["nohup"]) for rank in (0, 1)
    )
    wait_until((case.folder / "began-1").exists, 60, first.text)
    for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        second.process.send_signal(number)
    (case.folder / "end").touch()
    expect(second, 0)
    assert expect(first, 0).summary()["failures_total"] == 0


@pytest.mark.parametrize("is_only_slow", [False, True])
def test_a_host_whose_rank_survives_sigkill_is_replaced(case, is_only_slow):
    """As long as a process is traced, its parent does not see it end."""
    ptrace_seize = 0x4206
    first = "echo $$ > pid.$RANK; exec sleep 600"
    script = "echo attempt $TORCHELASTIC_RESTART_COUNT: rank $RANK is on $(hostname); "
    script += f"[ $TORCHELASTIC_RESTART_COUNT = 1 ] || {{ {first}; }}"
    files = [case.folder / f"pid.{rank}" for rank in range(2)]
    with Cluster(3, case.folder) as cluster:
        words = ["--shutdown-timeout=1", "--no-python", "sh", "-c", script.replace("$$", "$$$$")]
        run = start_with_a_spare(case, cluster, *words)
        wait_until(lambda: all(each.exists() and each.read_text() for each in files), 60, run.text)
        failing, surviving = (int(each.read_text()) for each in files)
        if ctypes.CDLL(None).ptrace(ptrace_seize, surviving, None, None) != 0:
            pytest.skip("processes cannot be traced here")
        os.kill(failing, signal.SIGKILL)
        if is_only_slow:
            time.sleep(30)
            os.waitpid(surviving, 0)
            assert not blamed(expect(run, 0)) and hosts_by_rank(run, 1) == hosts_by_rank(run, 0)
            return
        expect(run, 0, "a rank has survived SIGKILL")
        os.waitpid(surviving, 0)
    assert not (run.folder / "bad_hosts.tsv").exists()
    kept, bad = hosts_by_rank(run, 0)
    assert blamed(run) == [bad], run.text()
    assert hosts_by_rank(run, 1) == [kept, *set(cluster.hosts) - {kept, bad}], run.text()


def test_a_blocked_controller_holds_up_the_ranks_and_loses_no_output(case):
    megabytes = 40
    line = "head -c 999999 /dev/zero | tr '\\0' x; echo"
    script = f"for n in $(seq {megabytes}); do {line}; echo >> written; done"
    words = [TESON.absolute(), "torchrun", "--no-python", "sh", "-c", script]
    written = case.folder / "written"
    with subprocess.Popen(words, cwd=case.folder, env=environment(), stdout=subprocess.PIPE) as job:
        wait_until(written.exists, 60, lambda: "nothing is written")
        time.sleep(10)
        before = os.path.getsize(written)
        assert len(job.stdout.read()) == megabytes * 10**6
    assert before <= 10 and job.returncode == 0
