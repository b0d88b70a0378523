"""Checkpoints on a disk: what is tried first, which are kept, and what a run can start from."""

import shutil
import subprocess

import pytest
from harness import HANG_SECONDS, SOURCE
from interpreter import PYTHON, needs_python
from operating import strace, teson

pytestmark = pytest.mark.slow

ONE = ["cluster.replicas=1", "optimizer.warmup_steps=1"]
# It writes the weights of an export in other people's forms.
FOREIGN = """
import argparse, os, pickle, torch, torch.distributed.checkpoint as dcp, struct, json
data = open("hf/model.safetensors", "rb").read()
start = 8 + struct.unpack_from("<Q", data)[0]
state = {}
for name, entry in json.loads(data[8:start]).items():
    if name != "__metadata__":
        begin, end = entry["data_offsets"]
        values = bytearray(data[start + begin : start + end])
        state[name] = torch.frombuffer(values, dtype=torch.float32).view(entry["shape"])
optimizer = {"state": {"0": {"exp_avg": torch.ones(3)}}}
compiled = {"_orig_mod." + name: tensor for name, tensor in state.items()}
torch.save({"model": compiled, "optimizer": optimizer}, "a.pt")
class Code:
    def __reduce__(self):
        return os.mkdir, ("ran",)
app = {"model": state | {"_extra_state": Code()}, "optim": optimizer}
dcp.save({"app": app, "step": 3, "loader": Code()}, checkpoint_id="dcp")
torch.save({"model": state, "args": argparse.Namespace()}, "objects.pt")
os.mkdir("code")
open("code/.metadata", "wb").write(pickle.dumps(Code()))
"""


def test_storage_that_cannot_rename_or_lock_is_refused(case):
    prefix = strace("-o", "/dev/null", "-e", "inject=flock:error=ENOSYS")
    said = case.train("locks", status=2, prefix=prefix).text()
    assert "file locks" in said and "-o flock" in said, said
    # The first renames are of the run's secret and of other files.
    for number in range(2, 9):
        prefix = strace("-o", "/dev/null", "-e", f"inject=rename:error=ENOSYS:when={number}")
        run = case.start(f"renames{number}", prefix=prefix).wait()
        assert run.status != 0 and not (run.folder / "metrics.jsonl").exists(), run.text()
        if "renaming a folder" in run.text():
            assert "s3://" in run.text() and not list(run.folder.glob("checkpoints/.[pr]*"))
            return
    raise AssertionError("no folder was renamed")


def test_the_best_checkpoint_is_kept_and_chosen(case):
    # So little text that the model overfits it.
    text = (SOURCE / "LICENSE").read_text()
    (case.folder / "a.txt").write_text(text[:400])
    (case.folder / "b.txt").write_text(text[400:750])
    sets = [*ONE, "train.steps=40", "checkpoint.every=4", "checkpoint.keep=1"]
    sets += ["data.corpus=a.txt", "data.validation=b.txt", "data.vocabulary=257"]
    sets += ["train.evaluate_batches=2", "checkpoint.keep_best=1"]
    run = case.train(sets=[*sets, "batch.lanes=1", "optimizer.learning_rate=0.01"])
    events = run.lines("events.jsonl")
    losses = {event["step"]: event["loss"] for event in events if event["kind"] == "evaluation"}
    assert set(losses) == {event["step"] for event in events if event["kind"] == "checkpoint"}
    best = min(losses, key=losses.get)
    kept = sorted(run.folder.glob("checkpoints/inc-*"))
    assert [int(path.name[-3:]) for path in kept] == [best, 40], (kept, losses)
    for name, model in (("best", run.folder / "best"), ("named", kept[0])):
        teson("export", model, case.folder / name)
    exported = [case.folder / name / "model.safetensors" for name in ("best", "named")]
    assert exported[0].read_bytes() == exported[1].read_bytes()


@pytest.mark.forks("torch")
def test_other_peoples_weights_are_read_or_refused_before_workers_start(case):
    needs_python()
    first = case.train("first", sets=[*ONE, "train.steps=2"])
    teson("export", first.folder, case.folder / "hf")
    subprocess.run(
        [PYTHON, "-W", "ignore", "-c", FOREIGN], cwd=case.folder, check=True, timeout=HANG_SECONDS
    )
    sets = [*ONE, "train.steps=1", "data.tokenizer=hf/tokenizer.json"]
    hashes = {
        model: case.train(f"run{n}", sets=[*sets, f"train.init_from={model}"]).summary()[
            "weights_sha256"
        ]
        for n, model in enumerate(("hf", "hf/model.safetensors", "a.pt", "dcp"))
    }
    assert len(set(hashes.values())) == 1, hashes
    # A folder of other weights takes the place of the one that was converted.
    teson("export", case.folder / "run0", case.folder / "later")
    shutil.rmtree(case.folder / "dcp")
    (case.folder / "later").rename(case.folder / "dcp")
    anew = case.train("run3", sets=[*sets, "train.init_from=dcp"], arguments=["--start-anew"])
    assert anew.summary()["weights_sha256"] != hashes["dcp"]
    causes = {"objects.pt": "argparse.Namespace", "code": "mkdir", "first/logs": "no complete"}
    for model, cause in causes.items():
        run = case.train("refused", status=2, sets=[*sets, f"train.init_from={model}"])
        assert cause in run.text() and "a state dict from torch.save" in run.text(), run.text()
        assert not (run.folder / "logs").exists() and not (case.folder / "ran").exists()
