"""The store is there as under torchrun, and no wait at a job's start is endless or unexplained."""

import os
import re
import signal
import socket

import pytest
from harness import wait_until
from interpreter import PYTHON
from torchrunning import BUILD, SCRIPTS, TWO, expect, free_port, start, torchrun

pytestmark = pytest.mark.forks("torch")

STARTS = SCRIPTS / "starts.py"
COUNTED = "after rank 0, the store counts to 7"
OLDER_PYTHONS = {
    "2.3": BUILD / "oldest_torch/bin/python",
    "2.7": BUILD / "torch-2.7.1/venv/bin/python",
}


def start_node(case, port, rank, *words, **variables):
    meeting = ["--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={port}"]
    return start(
        case, *meeting, f"--node-rank={rank}", *words, SLURMD_NODENAME=f"n{rank}", **variables
    )


@pytest.mark.slow
def test_each_attempt_has_a_new_store_before_and_after_its_ranks(case):
    words = [*TWO, f"--master-port={free_port()}", STARTS, "uses_store"]
    assert expect(start(case, *words, KILL=1), 0, COUNTED).summary()["failures_total"] == 1


@pytest.mark.soak
def test_torchrun_has_such_a_store_too(case):
    assert COUNTED in torchrun(case, *TWO, f"--master-port={free_port()}", STARTS, "uses_store")


@pytest.mark.soak
def test_two_nodes_share_the_store(case):
    port = free_port()
    nodes = [start_node(case, port, rank, STARTS, "uses_store", KILL=1) for rank in range(2)]
    assert expect(nodes[0], 0, COUNTED).summary()["failures_total"] == 1
    expect(nodes[1], 0)


@pytest.mark.soak
@pytest.mark.cold
@pytest.mark.parametrize("release", OLDER_PYTHONS)
def test_an_older_torch_gets_its_own_server(case, release):
    if not OLDER_PYTHONS[release].exists():
        pytest.skip(f"torch {release} is not installed (tools/setup --soak-tools, --other-torches)")
    words = [*TWO, "--max-restarts=0", STARTS, "uses_store"]
    expect(start(case, *words, TESON_PYTHON=OLDER_PYTHONS[release]), 0, COUNTED)


def signal_the_server(run, number):
    psutil = pytest.importorskip("psutil")

    def servers():
        found = psutil.Process(run.process.pid).children(recursive=True)
        return [each for each in found if "store_server.py" in " ".join(each.cmdline())]

    wait_until(servers, 300, run.text)
    servers()[0].send_signal(number)


@pytest.mark.soak
@pytest.mark.cold
def test_a_server_that_is_killed_is_replaced(case):
    run = start(case, *TWO, STARTS, "uses_store")
    signal_the_server(run, signal.SIGKILL)
    expect(run, 0, COUNTED)


@pytest.mark.soak
@pytest.mark.cold
def test_rank_0_hosts_the_store_once_the_server_has_failed(case):
    run = start(case, *TWO, "--max-restarts=0", STARTS, "none")
    signal_the_server(run, signal.SIGALRM)
    assert expect(run, 0, "has ended with status 142").text().count("rank 0 hosts the store") == 1
    assert [each["cause"] for each in run.summary()["failures"]] == ["its store has failed"]
    assert run.summary()["steps"] == 3


@pytest.mark.soak
def test_a_script_may_name_its_own_port_or_that_of_the_endpoint(case):
    expect(start(case, *TWO, "--max-restarts=0", STARTS, "own_port", free_port(), name="own"), 0)
    port = free_port()
    words = ["--max-restarts=0", STARTS, "own_port", port]
    for node in [start_node(case, port, rank, *words) for rank in range(2)]:
        expect(node, 0)


@pytest.mark.soak
def test_a_script_behind_no_python_may_name_the_port_of_the_endpoint(case):
    port = free_port()
    words = ["--max-restarts=0", "--no-python", PYTHON, STARTS, "own_port", port]
    for node in [start_node(case, port, rank, *words) for rank in range(2)]:
        expect(node, 0)


@pytest.mark.soak
def test_rank_0_hosts_the_store_if_torch_is_told_not_to_share_it(case):
    words = [*TWO, "--no-python", "printenv", "TORCHELASTIC_USE_AGENT_STORE"]
    expect(start(case, *words, name="shared"), 0, "True\n")
    expect(start(case, *words, TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1), 0, "False\n")


@pytest.mark.soak
@pytest.mark.waits
def test_a_port_that_is_taken_is_named(case):
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        run = start(case, f"--master-port={port}", "--no-python", "true").wait(300)
    assert run.status and f"the store cannot listen on port {port}" in run.text(), run.text()


@pytest.mark.soak
@pytest.mark.waits
@pytest.mark.cold
def test_a_hang_before_the_first_step_is_shown_and_ended_by_the_limit(case):
    unlimited = start(case, *TWO, STARTS, "stalls", name="unlimited")
    limited = start(case, *TWO, "--hang-timeout=10", STARTS, "stalls")
    expect(limited, 0, "so --hang-timeout ends it", "in wait_for_the_mount")
    assert [each["cause"] for each in limited.summary()["failures"]] == ["hang of all ranks"]
    wait_until(lambda: "in wait_for_the_mount" in unlimited.text(), 300, unlimited.text)
    unlimited.process.send_signal(signal.SIGTERM)
    expect(unlimited, 1, "possible hang", "all ranks are idle before their first step")
    assert not unlimited.summary()["failures"]


@pytest.mark.soak
@pytest.mark.cold
def test_a_start_that_works_may_take_longer_than_the_limit(case):
    expect(start(case, *TWO, "--hang-timeout=5", "--max-restarts=0", STARTS, "computes"), 0)


@pytest.mark.soak
@pytest.mark.waits
def test_the_other_nodes_begin_without_node_0_which_may_join_later(case):
    say = "echo rank $RANK is on $SLURMD_NODENAME; until [ -e end ]; do sleep 0.2; done"
    port = free_port()
    nodes = [start_node(case, port, rank, "--no-python", "sh", "-c", say) for rank in (1, 2)]

    def text():
        return "".join(node.text() for node in nodes)

    wait_until(lambda: text().count(" is on ") == 2, 300, text)
    assert sorted(re.findall(r"rank (\d) is on (\w+)", text())) == [("0", "n2"), ("1", "n1")]
    assert text().count("still waits for node 0") == 2 and text().count("this node begins") == 1
    nodes.append(start_node(case, port, 0, "--no-python", "sh", "-c", say))
    wait_until(lambda: "serving" in nodes[-1].text(), 300, text)
    (case.folder / "end").touch()
    for node in nodes:
        expect(node, 0)
    assert not (nodes[0].folder / "waiting").exists()


@pytest.mark.soak
@pytest.mark.waits
def test_the_other_nodes_begin_a_new_command_in_the_folder_of_a_completed_run(case):
    for ranks, word in [((0, 1), "first"), ((1, 2), "second")]:
        port = free_port()
        words = ["--no-python", "sh", "-c", "touch $0-$RANK", word]
        for node in [start_node(case, port, rank, *words) for rank in ranks]:
            expect(node, 0)
        assert len(list(case.folder.glob(f"{word}-[01]"))) == 2


@pytest.mark.soak
@pytest.mark.waits
def test_launchers_that_cannot_meet_say_what_to_check(case):
    """The launchers share no folder, so none may begin in the place of another."""
    secret = {"TESON_JOB_SECRET": os.urandom(32).hex()}
    port = free_port()
    others = [
        start_node(case, port, n, "--no-python", "true", name=f"n{n}", **secret) for n in (1, 2)
    ]
    first = start_node(case, free_port(), 0, "--no-python", "true", **secret)
    first.wait_text("This launcher is node 0; if another one prints this too")
    for node in others:
        wait_until(lambda node=node: len(list(node.folder.glob("waiting/*.4"))), 300, node.text)
    for node in (first, *others):
        node.process.terminate()
        expect(node, 1)
    assert all("a launcher with --node-rank 0" in node.text() for node in others)
    assert not any("this node begins" in node.text() for node in others)
