# ctest: parallel
"""`teson train --nodes` on a real SLURM."""

import json
import re
import time

from harness import LENIENT, TESON, TINY, main, wait_until
from slurm import Slurm

SETS = ["train.steps=60", "batch.lanes=6", "batch.sequences=2"]


def one_command_trains_on_all_nodes(case):
    with Slurm(3, case.folder) as slurm:
        began = time.monotonic()
        run = case.start("nodes", sets=SETS, arguments=["--nodes", "3"], prefix=slurm.prefix, env=slurm.environment())
        run.wait_step(1, 60)
        print(f"first step {time.monotonic() - began:.1f} s after the command")
        assert run.wait().status == 0, run.text()
    assert run.summary()["replicas"] == 3
    kinds = [line["kind"] for line in run.lines("events.jsonl")]
    assert kinds.count("started") == 1 and "failure" not in kinds, kinds
    assert run.summary()["weights_sha256"] == case.train("plain", sets=SETS).summary()["weights_sha256"]


def nodes_need_not_share_a_folder(case):
    sets = ["train.steps=120", *SETS[1:]]
    plain = case.train("plain", sets=sets).summary()["weights_sha256"]
    with Slurm(4, case.folder, apart=case.folder / "apart") as slurm:
        run = slurm.apart / "run"
        command = " ".join([str(TESON.resolve()), "train", str(TINY), "--run-dir", str(run), *(f"--set {value}" for value in LENIENT + sets)])

        def submit(name, *options):
            (case.folder / f"{name}.sh").write_text(f"#!/bin/sh\nexec {command}\n")
            return slurm.run("sbatch", "--parsable", "--ntasks-per-node=1", f"--output={case.folder}/{name}.txt", *options, f"{case.folder}/{name}.sh")

        def text(name):
            path = case.folder / f"{name}.txt"
            return path.read_text() if path.exists() else ""

        def step_on(node):
            path = slurm.on_disk_of(node, run) / "metrics.jsonl"
            lines = path.read_text().splitlines() if path.exists() else []
            return json.loads(lines[-1])["step"] if lines else 0

        job = submit("first", "--nodelist=n2,n3,n4")
        wait_until(lambda: step_on("n2") >= 10, 60, lambda: text("first"))
        slurm.run("scancel", "--batch", "--signal=INT", job)
        wait_until(lambda: slurm.run("squeue", "--noheader") == "", 60, lambda: text("first"))
        kept = [node for node in ("n2", "n3", "n4") if list((slurm.on_disk_of(node, run) / "checkpoints").glob("inc-*"))]
        assert len(kept) == 2, kept
        # The first node has never seen the run.
        submit("second", "--nodelist=n1,n2")
        wait_until(lambda: "weights sha256" in text("second"), 90, lambda: text("second"))
        assert re.search(r"resumed from step \d+", text("second")), text("second")
        assert plain in text("second"), text("second")


def a_run_may_be_watched_from_a_machine_that_shares_nothing_with_the_nodes(case):
    with Slurm(3, case.folder, apart=case.folder / "apart") as slurm:
        run = case.start("apart/run", sets=SETS, arguments=["--nodes", "3", "--from-here"], prefix=slurm.prefix, env=slurm.environment())
        assert run.wait().status == 0, run.text()
        wait_until(lambda: slurm.run("squeue", "--noheader") == "", 20, lambda: "the nodes were not given back")
    assert list((run.folder / "checkpoints").glob("inc-*")), run.text()
    assert run.summary()["weights_sha256"] == case.train("plain", sets=SETS).summary()["weights_sha256"]


def a_run_that_is_watched_waits_for_no_spare_node_and_ends_with_its_job(case):
    with Slurm(3, case.folder, apart=case.folder / "apart") as slurm:
        run = case.start("apart/run", sets=["train.steps=100000", *SETS[1:]], arguments=["--nodes", "2", "--spares", "2", "--from-here"],
                         prefix=slurm.prefix, env=slurm.environment())
        run.wait_step(5)
        job, nodes = slurm.run("squeue", "--noheader", "--format=%i %D").split()
        assert nodes == "3", nodes
        log = run.folder / "logs" / "hosts.log"
        wait_until(lambda: log.read_text().count("serving the owner") == 3, 20, log.read_text)
        slurm.run("scancel", job)
        assert run.wait(60).status == 130 and "was cancelled" in run.text(), run.text()
        time.sleep(3)
        assert slurm.run("squeue", "--noheader") == "", "there is another job"


if __name__ == "__main__":
    main(one_command_trains_on_all_nodes, nodes_need_not_share_a_folder,
         a_run_may_be_watched_from_a_machine_that_shares_nothing_with_the_nodes,
         a_run_that_is_watched_waits_for_no_spare_node_and_ends_with_its_job)
