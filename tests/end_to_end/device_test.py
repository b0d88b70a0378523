# ctest: parallel
"""Where the workers compute. No test needs a GPU: a worker can take its processor for one, whose memory only libtorch may touch."""

import pathlib

import harness
from harness import Skip, main

SETS = ["train.steps=20", "batch.lanes=4", "checkpoint.every=10"]


def sha_of(run):
    summary = run.summary()
    assert summary["status"] == "completed", run.text()
    return summary["weights_sha256"]


def a_device_gives_the_bits_of_ordinary_memory(case):
    program = harness.TESON.absolute().with_name("teson_staged_worker")
    if not program.exists():
        raise Skip(f"no {program}")
    plain = sha_of(case.train("plain", sets=SETS + ["train.engine=eager", "cluster.replicas=1"]))
    sets = SETS + [f"model.module={program}"]
    assert sha_of(case.train("alone", sets=sets + ["cluster.replicas=1"])) == plain
    # The new worker gets its state from the device of the other one.
    killed = case.train("killed", sets=sets + ["cluster.replicas=2", "cluster.min_replicas=2"],
                        inject=["kill:replica=1,step=7", "kill:replica=0,step=14,phase=reduce"])
    assert sha_of(killed) == plain
    assert len(killed.summary()["failures"]) == 2
    assert sha_of(case.train("shards", sets=sets + ["cluster.replicas=2", "cluster.shards=2"])) == plain


def a_gpu_that_is_not_there_is_refused_before_anything_starts(case):
    if any(pathlib.Path(driver).exists() for driver in ("/dev/nvidiactl", "/dev/kfd")):
        raise Skip("this machine has a GPU")
    run = case.train(sets=SETS + ["train.device=cuda"], status=2)
    lines = run.text().splitlines()
    assert len(lines) == 1 and 'train.device = "cuda"' in lines[0] and "no GPU" in lines[0], lines
    assert not run.folder.exists()
    assert sha_of(case.train(sets=SETS))  # auto


main(a_device_gives_the_bits_of_ordinary_memory, a_gpu_that_is_not_there_is_refused_before_anything_starts)
