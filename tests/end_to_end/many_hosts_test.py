# ctest: parallel
"""One run on several machines, which are network namespaces here: the bits of one machine, whatever is cut or lost."""

import json
import os
import pathlib
import re
import shutil
import signal
import subprocess
import zlib

from harness import ENDLESS, TESON, Skip, main, wait_until
from namespaces import Capture, Cluster

SETS = [*ENDLESS, "batch.lanes=6", "batch.sequences=2", "cluster.replicas=3", "checkpoint.every=20"]


def sha_of(run):
    assert run.status == 0, run.text()
    return run.summary()["weights_sha256"]


def start(case, cluster, name, *arguments):
    return case.start(name, sets=SETS, arguments=["--hosts", ",".join(cluster.hosts), *arguments], prefix=cluster.on_near(),
                      env={"TESON_SSH": str(cluster.ssh)})


def wait_step_of(run, replicas):
    """Until so many have committed one together."""
    step = run.step()
    wait_until(lambda: any(line["step"] > step and line["replicas"] == replicas for line in run.lines("metrics.jsonl")), 30,
               lambda: f"no step of {replicas} replicas\n{run.text()[-3000:]}")


def hosts_may_be_cut_off_and_lost(case):
    with Cluster(4, case.folder) as cluster:
        # One of them stands by: whichever is the last to join.
        run = start(case, cluster, "four", "--nodes", "3")
        run.wait_step(20)
        cut, lost = cluster.working()[:2]
        cluster.cut(cut)
        run.wait_text(" is back")
        run.wait_text("its machine cannot be reached (raise cluster.heartbeat_ms to wait longer)")
        wait_step_of(run, 3)
        # Now none stands by, so the other two must go on alone.
        cluster.kill(lost)
        wait_step_of(run, 2)
        # The one that was cut off has a place again.
        cluster.join(cut)
        wait_step_of(run, 3)
        run.stop_after(5)
    case.assert_same_bits(run, SETS)


class Sickness:
    """Every worker on one machine crashes as soon as it is there."""

    def __init__(self, cluster, host):
        self.cluster, self.host, self.crashed = cluster, host, set()

    def strike(self):
        for pid in self.cluster.processes(self.host):
            if pid not in self.crashed and self.cluster.is_worker(pid):
                self.crashed.add(pid)
                os.kill(int(pid), signal.SIGSEGV)
        return len(self.crashed)


def a_sick_machine_gives_its_place_to_one_that_stands_by(case):
    with Cluster(4, case.folder) as cluster:
        run = start(case, cluster, "sick", "--nodes", "3")
        run.wait_step(10)
        sick = Sickness(cluster, cluster.working()[0])
        wait_until(lambda: sick.strike() == 3, 60, run.text)
        wait_step_of(run, 3)
        assert "is unhealthy: its workers ended 3 times" in run.text(), run.text()
        assert sick.host not in cluster.working() and len(cluster.working()) == 3, cluster.working()
        case.assert_same_bits(run.stop_after(5), SETS)
        # That is not forgotten when the run goes on.
        again = start(case, cluster, "sick", "--nodes", "3")
        again.wait_step(run.step() + 10)
        wait_until(lambda: len(cluster.working()) == 3 and sick.host not in cluster.working(), 30, again.text)
        again.process.send_signal(signal.SIGINT)
        assert again.wait().status == 130, again.text()


def without_one_that_stands_by_the_others_train_on(case):
    with Cluster(2, case.folder) as cluster:
        run = start(case, cluster, "smaller")
        run.wait_step(10)
        sick = Sickness(cluster, cluster.working()[1])
        # With that a run on one machine ends.
        wait_until(lambda: sick.strike() == 7, 90, run.text)
        run.wait_step(run.step() + 10)
        run.process.send_signal(signal.SIGINT)
        assert run.wait().status == 130, run.text()


def machines_need_not_share_a_folder(case):
    with Cluster(3, case.folder, apart=case.folder / "apart") as cluster:
        first = start(case, cluster, "apart")
        first.wait_step(45)
        first.process.send_signal(signal.SIGINT)
        assert first.wait().status == 130, first.text()
        stopped = first.summary()["steps"]
        # Whichever machine wrote the checkpoint.
        for host in cluster.hosts:
            cluster.new_disk(host)
        again = start(case, cluster, "apart")
        case.assert_same_bits(again.stop_after(10), SETS)
        assert [line["step"] for line in again.lines("events.jsonl") if line["kind"] == "resumed"] == [stopped]
        # The machines still have the old run's checkpoints.
        anew = start(case, cluster, "apart", "--start-anew")
        wait_until(lambda: (anew.folder / "previous-1").exists(), 20, anew.text)
        anew.wait_step(5)
        assert anew.lines("metrics.jsonl")[0]["step"] == 1, anew.text()
        anew.process.send_signal(signal.SIGINT)
        assert anew.wait().status == 130, anew.text()


def a_run_keeps_the_numbers_that_auto_stood_for_where_the_first_machine_has_nothing(case):
    # As a machine with another kind of processor has chosen.
    other = "fp32" if " amx_bf16 " in pathlib.Path("/proc/cpuinfo").read_text() else "bf16"
    with Cluster(2, case.folder, apart=case.folder / "apart") as cluster:
        first = start(case, cluster, "apart", "--set", f"train.compute={other}")
        first.wait_step(10)
        first.process.send_signal(signal.SIGINT)
        assert first.wait().status == 130, first.text()
        stopped = first.summary()["steps"]
        # Not the folder itself: the others have their disks there.
        for entry in first.folder.iterdir():
            shutil.rmtree(entry) if entry.is_dir() else entry.unlink()
        again = start(case, cluster, "apart", "--steps", str(stopped + 5), "--set", "train.compute=auto")
        assert sha_of(again.wait()) == sha_of(case.train("whole", sets=[*SETS, f"train.compute={other}", f"train.steps={stopped + 5}"]))
        assert [line["step"] for line in again.lines("events.jsonl") if line["kind"] == "resumed"] == [stopped], again.text()
        assert f'compute = "{other}"' in (again.folder / "config.toml").read_text()


def all_machines_are_seen_from_the_first(case):
    with Cluster(3, case.folder, apart=case.folder / "apart") as cluster:
        run = start(case, cluster, "apart", "--inject", "exception:replica=1,step=5")
        run.wait_step(10)
        wait_step_of(run, 3)

        def teson(*arguments, check=True):
            return subprocess.run([TESON, *arguments], capture_output=True, text=True, timeout=60, check=check).stdout

        seen = json.loads(teson("ps", run.folder, "--json"))
        assert sorted(host["name"] for host in seen["hosts"]) == cluster.hosts, seen
        workers = next(mesh for mesh in seen["meshes"] if mesh["name"] == "workers")["procs"]
        assert sorted(worker["host"] for worker in workers) == cluster.hosts, workers
        assert all(worker["actors"] and worker["state"] == "running" for worker in workers), workers

        # Logs are brought here every few seconds.
        wait_until(lambda: "exception" in teson("logs", run.folder, "--rank", "1", check=False), 30, lambda: run.text())

        # A worker is in a trace only if it commits a step meanwhile.
        for seconds in ("1", "4", "16"):
            trace = json.loads(teson("trace", run.folder, "--seconds", seconds, "-o", "-"))
            pids = {event["pid"] for event in trace["traceEvents"] if event["ph"] == "X"}
            if {worker["pid"] for worker in workers} <= pids:
                break
        assert trace["otherData"]["no_answer"] == [], trace["otherData"]
        assert {worker["pid"] for worker in workers} <= pids, (workers, pids)
        run.process.send_signal(signal.SIGINT)
        assert run.wait().status == 130, run.text()


# 16 MiB of ciphertext hold a given four bytes once in 256 runs, so the next fields count too (docs/formats/frame.md).
FRAME, HELLO = re.compile(rb"TSN1.{24}\0{4}", re.DOTALL), re.compile(rb"TSNH\x01\0[\0\x01]{2}")


def answer_to_a_stranger(cluster, address):
    host = cluster.hosts[0]
    command = ["ip", "netns", "exec", cluster.prefix + host, TESON, "host", "--join", address, "--give-up", "2"]
    return subprocess.run(command, env={**os.environ, "TESON_JOB_SECRET": "0" * 64}, capture_output=True, text=True, check=False).stdout


def what_machines_say_is_encrypted_where_asked_for(case):
    plain = sha_of(case.train("plain", sets=SETS, arguments=["--steps", "60"]))
    for encryption in (False, True):
        with Cluster(3, case.folder) as cluster, Capture(cluster.far) as capture:
            run = start(case, cluster, f"encryption-{encryption}", "--steps", "60", *["--encrypt"] * encryption)
            run.wait_step(1)
            assert "secret differs" in answer_to_a_stranger(cluster, (run.folder / "controller").read_text())
            assert sha_of(run.wait()) == plain
        seen = bytes(capture.seen)
        assert len(seen) > 1 << 20, len(seen)
        # Each message, gradients too, begins with this; and numbers that mean something can be packed.
        assert bool(FRAME.search(seen)) != encryption
        assert bool(HELLO.search(seen)) != encryption
        assert (len(zlib.compress(seen, 1)) < 0.95 * len(seen)) != encryption
        assert str(run.folder).encode() not in seen  # Commands and messages are always encrypted.
        assert (run.folder / "secret").read_bytes() not in seen


def certificates_reach_the_agents_and_encrypt_a_run(case):
    if not shutil.which("openssl"):
        raise Skip("no openssl")
    subprocess.run("openssl req -x509 -newkey ed25519 -nodes -subj /CN=job -keyout job.key -out job.crt".split(), cwd=case.folder, check=True)
    os.environ.update(TESON_TLS_CERT="job.crt", TESON_TLS_KEY="job.key", TESON_TLS_CA="job.crt")
    try:
        with Cluster(3, case.folder) as cluster, Capture(cluster.far) as capture:
            sha_of(start(case, cluster, "run", "--steps", "10").wait())
        assert "give --encrypt" in case.train(status=2, arguments=["--on", "kubernetes", "--print"]).text()
    finally:
        for name in ("CERT", "KEY", "CA"):
            del os.environ[f"TESON_TLS_{name}"]
    seen = bytes(capture.seen)
    assert len(seen) > 1 << 20 and not HELLO.search(seen) and len(zlib.compress(seen, 1)) > 0.95 * len(seen)


if __name__ == "__main__":
    main(hosts_may_be_cut_off_and_lost, a_sick_machine_gives_its_place_to_one_that_stands_by, without_one_that_stands_by_the_others_train_on,
         machines_need_not_share_a_folder, a_run_keeps_the_numbers_that_auto_stood_for_where_the_first_machine_has_nothing,
         all_machines_are_seen_from_the_first, what_machines_say_is_encrypted_where_asked_for, certificates_reach_the_agents_and_encrypt_a_run)
