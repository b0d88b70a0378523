"""The stored runs of the first three releases, in tests/releases, still work."""

import ctypes
import ctypes.util
import hashlib
import json
import shutil
import subprocess
import tarfile

import pytest
from harness import TESON
from interpreter import PYTHON, needs_python, needs_transformers
from released_runs import RELEASES, assert_same_steps, run, teson

LOAD = """
import json, sys, modules, teson
module = getattr(modules, sys.argv[2])()
state = module.state_dict()
for tensor in state.values():
    tensor.zero_()
assert teson.load(sys.argv[1], module) == int(sys.argv[3])
print(json.dumps({name: state[name].tolist() for name in state}))
"""
COMPARE = """
import sys, torch
from safetensors.torch import load_file
for file in sys.argv[1:]:
    torch.testing.assert_close(load_file(file), load_file(f"expected/lora/{file}"))
"""


def unpack(case, release):
    subprocess.run(["tar", "-xzf", RELEASES / release / "run.tar.gz"], cwd=case.folder, check=True)
    (checkpoint,) = case.folder.glob("run/checkpoints/inc-*")
    return checkpoint


def assert_generates_as_released(case, *model):
    done = teson(case, "generate", *model, "--prompt", "The keeper", "--top-k=3", "--tokens=12")
    assert done.stdout == (case.folder / "expected/text").read_text(), done.stdout


def use_run(case, release, checkpoint_format):
    manifest = json.loads((unpack(case, release) / "manifest.json").read_text())
    assert manifest["checkpoint"]["format"] == checkpoint_format
    assert_generates_as_released(case, "run")
    teson(case, "export", "run", "out")
    assert json.loads((case.folder / "out/tokenizer.json").read_text())["model"]["type"] == "BPE"
    assert_generates_as_released(case, "out")
    teson(case, "report", "run")
    assert '"steps":30,' in (case.folder / "run/report.html").read_text()

    train = ["train", "job.toml", "--run-dir", "run", "--steps", "34"]
    for more in ([], ["--rewind", "30"]):
        said = teson(case, *train, "--set", "checkpoint.keep=2", *more).stderr
        assert "resumed from step 30" in said and "preparing" not in said, said
        assert_same_steps(case.folder / "run", case.folder / "expected")


def test_a_run_of_2ccb38d_generates_exports_reports_and_resumes(case):
    use_run(case, "2ccb38d", checkpoint_format=1)


def test_a_sharded_run_of_8c7a1da_generates_exports_reports_and_resumes(case):
    use_run(case, "8c7a1da", checkpoint_format=2)


def test_a_moved_checkpoint_of_2ccb38d_asks_for_its_tokenizer(case):
    unpack(case, "2ccb38d").rename(case.folder / "moved")
    assert "--data" in teson(case, "export", "moved", "out", status=2).stderr
    assert not (case.folder / "out").exists()
    assert_generates_as_released(case, "moved", "--data", "run/data")


def unpack_d91eebb(case):
    """A run names its corpus and base model by absolute paths, which become those of `case`."""

    def moved(path):
        return path.read_text().replace("/tmp/teson-release", str(case.folder.resolve()))

    shutil.copytree(RELEASES / "d91eebb/jobs", case.folder, dirs_exist_ok=True)
    with tarfile.open(RELEASES / "d91eebb/runs.tar.xz") as archive:
        archive.extractall(case.folder)
    for path in case.folder.glob("runs/*/config.toml"):
        path.write_text(moved(path))
    for path in case.folder.glob("runs/*/data/corpus.json"):
        manifest = json.loads(moved(path))
        assert manifest.pop("checksum") and manifest["version"] == 2
        compact = json.dumps(manifest, separators=(",", ":"), ensure_ascii=False)
        manifest["checksum"] = hashlib.sha256(compact.encode()).hexdigest()
        path.write_text(json.dumps(manifest, indent=1, ensure_ascii=False) + "\n")
    (path,) = case.folder.glob("runs/lora/checkpoints/*/manifest.json")
    body = moved(path).encode()[14:-32]
    xxh3 = ctypes.CDLL(ctypes.util.find_library("xxhash")).XXH3_64bits
    xxh3.restype, xxh3.argtypes = ctypes.c_uint64, [ctypes.c_char_p, ctypes.c_size_t]
    path.write_bytes(b'{"checkpoint":%s,"checksum":"%016x"}\n' % (body, xxh3(body, len(body))))


def assert_chats_as_d91eebb(case, model, text):
    done = teson(case, "generate", model, "--chat", "3 + 3?", "--top-k=3", "--tokens=12")
    assert done.stdout == (case.folder / "expected" / text).read_text(), done.stdout


def resume_d91eebb(case, name, has_other_decay=False):
    """Returns what the run has said. With other weight decay, the loss of step 5 is the last that
    follows from the stored state alone."""
    folder, expected = case.folder / "runs" / name, case.folder / "expected" / name
    teson(case, "report", folder)
    assert '"steps":4,' in (folder / "report.html").read_text()
    said = teson(case, "train", f"{name}.toml", "--run-dir", folder, "--steps", "8").stderr
    assert "resumed from step 4" in said and "preparing" not in said, said
    assert_same_steps(folder, expected, last_step=5 if has_other_decay else None)
    ours, theirs = (json.loads((f / "summary.json").read_text()) for f in (folder, expected))
    assert has_other_decay or abs(ours["val_loss"] - theirs["val_loss"]) < 1e-4, (ours, theirs)
    return said


def test_a_tensor_parallel_run_of_d91eebb_chats_exports_reports_and_resumes(case):
    unpack_d91eebb(case)
    folder, exported = "runs/tensor_parallel", case.folder / "expected/tensor_parallel/export"
    (manifest,) = case.folder.glob(f"{folder}/checkpoints/*/manifest.json")
    assert json.loads(manifest.read_text())["checkpoint"]["format"] == 3
    for model in (folder, exported):
        assert_chats_as_d91eebb(case, model, "tensor_parallel/run.txt")
    teson(case, "export", folder, "out")
    for file in ("model.safetensors", "tokenizer.json"):
        assert (case.folder / "out" / file).read_bytes() == (exported / file).read_bytes(), file
    resume_d91eebb(case, "tensor_parallel")


def test_the_python_interface_of_each_release_is_still_there(case):
    needs_python()
    records = sorted(RELEASES.glob("*/python_api.json"))
    assert records
    run(case, PYTHON, RELEASES / "python_api.py", *records)


def test_a_retired_key_of_a_stored_configuration_draws_a_warning(case):
    done = case.train("run", sets=["train.steps=2", "train.evaluate_every=50"])
    assert done.summary()["steps"] == 2
    (warning,) = (line for line in done.text().splitlines() if "evaluate_every" in line)
    assert "has no effect" in warning and "set checkpoint.every" in warning, warning


def load(case, folder, module, step):
    return json.loads(run(case, PYTHON, "-c", LOAD, folder, module, str(step)).stdout)


def load_and_resume(case, name, module):
    """Both modules have a bias of two dimensions, which train.version 1 decayed."""
    needs_python()
    unpack_d91eebb(case)
    expected = (case.folder / "expected" / name / "loaded.json").read_text()
    assert load(case, f"runs/{name}", module, 4) == json.loads(expected)
    return resume_d91eebb(case, name, has_other_decay=True)


@pytest.mark.soak
def test_a_compiled_module_loads_and_resumes(case):
    assert "route:  compiler" in load_and_resume(case, "compiled", "Bigram")


@pytest.mark.soak
def test_a_module_that_hooks_shard_loads_and_resumes(case):
    assert "route:  hooks" in load_and_resume(case, "hooks", "Classifier")


@pytest.mark.soak
def test_a_lora_run_chats_exports_and_resumes(case):
    needs_transformers()
    unpack_d91eebb(case)
    assert_chats_as_d91eebb(case, "runs/lora", "lora/run.txt")
    assert_chats_as_d91eebb(case, "expected/lora/merged", "lora/merged.txt")
    teson(case, "export", "runs/lora", "export")
    teson(case, "export", "runs/lora", "merged", "--merge")
    run(case, PYTHON, "-c", COMPARE, "export/adapter_model.safetensors", "merged/model.safetensors")
    resume_d91eebb(case, "lora")


@pytest.mark.soak
def test_a_run_of_an_earlier_release_is_replayed(case):
    unpack(case, "8c7a1da")
    done = subprocess.run(
        [TESON.absolute(), "replay", "run", "--step", "2"],
        cwd=case.folder,
        capture_output=True,
        text=True,
        check=False,
    )
    # Another CPU has computed the stored steps.
    assert done.returncode == 0 or "does not give the run's bits" in done.stderr, done.stderr
    loss = json.loads((case.folder / "run/metrics.jsonl").read_text().splitlines()[1])["loss"]
    assert f"step 2: loss {loss:.4f}" in done.stdout and "source unknown" in done.stdout, done
