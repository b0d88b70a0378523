# ctest: parallel
"""The stored runs and the configurations of each release, in tests/releases, still work."""

import ctypes
import ctypes.util
import hashlib
import json
import os
import shutil
import subprocess
import tarfile

from harness import LENIENT, SOURCE, TESON, main
from python_test import PACKAGE, PYTHON, needs_python

RELEASES = SOURCE / "tests/releases"


def run(case, *command, status=0):
    paths = {"PATH": f"{PYTHON.parent}:{os.environ['PATH']}", "PYTHONPATH": str(PACKAGE)}
    done = subprocess.run(
        command, cwd=case.folder, env=os.environ | paths, capture_output=True, text=True
    )
    assert done.returncode == status, f"{command}\n{done.stderr}"
    return done


def teson(case, *words, status=0):
    sets = [f"--set={setting}" for setting in LENIENT] if words[0] == "train" else []
    return run(case, TESON.absolute(), *words, *sets, status=status)


def assert_same_steps(ours, theirs):
    """Losses may differ in their last bits, since another CPU has computed the stored ones."""

    def column(file, name):
        paths = (folder / file for folder in (ours, theirs))
        return [[json.loads(x)[name] for x in path.read_text().splitlines()] for path in paths]

    found, expected = column("ledger.jsonl", "lanes")
    assert found == expected, (found, expected)
    found, expected = column("metrics.jsonl", "loss")
    assert len(found) == len(expected), (found, expected)
    assert max(abs(a - b) for a, b in zip(found, expected)) < 1e-4, (found, expected)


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


def a_run_of_2ccb38d_generates_exports_reports_and_resumes(case):
    use_run(case, "2ccb38d", checkpoint_format=1)


def a_sharded_run_of_8c7a1da_generates_exports_reports_and_resumes(case):
    use_run(case, "8c7a1da", checkpoint_format=2)


def a_moved_checkpoint_of_2ccb38d_asks_for_its_tokenizer(case):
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


def resume_d91eebb(case, name, is_portable=True):
    """Returns what the run has said."""
    folder, expected = case.folder / "runs" / name, case.folder / "expected" / name
    teson(case, "report", folder)
    assert '"steps":4,' in (folder / "report.html").read_text()
    said = teson(case, "train", f"{name}.toml", "--run-dir", folder, "--steps", "8").stderr
    assert "resumed from step 4" in said and "preparing" not in said, said
    assert_same_steps(folder, expected)
    ours, theirs = (json.loads((f / "summary.json").read_text()) for f in (folder, expected))
    assert not is_portable or abs(ours["val_loss"] - theirs["val_loss"]) < 1e-4, (ours, theirs)
    return said


def a_tensor_parallel_run_of_d91eebb_chats_exports_reports_and_resumes(case):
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


def the_python_interface_of_each_release_is_still_there(case):
    needs_python()
    records = [RELEASES / release / "python_api.json" for release in ("d91eebb", "24ba1a2f")]
    run(case, PYTHON, RELEASES / "python_api.py", *records)


def their_configurations_are_accepted(case):
    configs = sorted(RELEASES.glob("*/configs/*.toml"))
    assert len(configs) >= 13
    for config in configs:
        assert f'name = "{config.stem}"'.replace("_", "-") in teson(
            case, "config", config
        ).stdout.replace("_", "-")
        if config.stem == "tiny":
            sets = ["train.steps=2", "train.evaluate_every=50"]
            run = case.train(config.parts[-3], config=config, sets=sets)
            assert run.summary()["steps"] == 2
            (warning,) = (line for line in run.text().splitlines() if "evaluate_every" in line)
            assert "has no effect" in warning and "set checkpoint.every" in warning, warning


if __name__ == "__main__":
    main(
        a_run_of_2ccb38d_generates_exports_reports_and_resumes,
        a_sharded_run_of_8c7a1da_generates_exports_reports_and_resumes,
        a_moved_checkpoint_of_2ccb38d_asks_for_its_tokenizer,
        a_tensor_parallel_run_of_d91eebb_chats_exports_reports_and_resumes,
        the_python_interface_of_each_release_is_still_there,
        their_configurations_are_accepted,
    )
