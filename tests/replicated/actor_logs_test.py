"""A replicated actor's logs get the lines that plain Python writes, through kills and replays."""

import csv
import logging
import os
import pathlib
import signal

import pytest
from harness import wait_until
from learners import Learner, call, kill_job

from teson.actor import endpoint

pytestmark = [pytest.mark.soak, pytest.mark.forks("torch")]


class Logging(Learner):
    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.appended = open(f"{folder}/appended", "a")  # noqa: SIM115
        self.written = open(f"{folder}/written", "w")  # noqa: SIM115
        self.logger = logging.getLogger(folder)
        self.logger.addHandler(logging.FileHandler(f"{folder}/logged"))
        self.late = None

    @endpoint
    def write(self, number, victim=None):
        if victim == os.getpid():
            os.kill(victim, signal.SIGKILL)
        self.late = self.late or pathlib.Path(self.folder, "late").open("a")
        for file in self.appended, self.written, self.late:
            print(number, file=file)
        self.logger.warning("%d", number)
        with open(f"{self.folder}/table", "a", newline="") as file:
            csv.writer(file).writerows([["header"], [number]][file.tell() > 0 :])
        self.job.map(self.note_item, range(4 * number, 4 * number + 4))
        print("after", number, file=self.appended)

    def note_item(self, number):
        with open(f"{self.folder}/items", "a") as file:
            print(number, file=file)

    @endpoint(read_only=True)
    def leader(self):
        return self.job.once(os.getpid)


def contents(folder):
    texts = {path.name: path.read_text() for path in folder.iterdir()}
    return texts | {"items": sorted(texts["items"].split())}


def test_each_line_is_written_once(case, spawn):
    for name in "plain", "replicated":
        (case.folder / name).mkdir()
    plain = Logging(str(case.folder / "plain"))
    for number in range(5):
        plain.write(number)
    for file in plain.appended, plain.written, plain.late:
        file.close()

    folder = str(case.folder / "replicated")
    actor = spawn(Logging, folder, replicas=2, sets=["cluster.min_replicas=2"])
    call(actor.write, 0)
    call(actor.write, 1)
    leader = call(actor.leader)
    kill_job(case)
    # If the dying leader began the next call, that call could repeat its lines.
    wait_until(lambda: not os.path.exists(f"/proc/{leader}/exe"), 60, lambda: "the leader lives on")
    call(actor.write, 2)
    call(actor.write, 3, victim=call(actor.leader))
    call(actor.write, 4)
    actor.stop().get()
    assert contents(case.folder / "replicated") == contents(case.folder / "plain")
    said = "".join(log.read_text() for log in case.folder.glob("run/logs/worker-*.log"))
    assert "each line is written several times" not in said, said
