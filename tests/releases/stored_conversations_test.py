"""A run on conversations from release 8c7a1da keeps its tokens and their order.

Its archive holds job.toml with its corpus, the run after two steps, and in expected/ the
records of the same release going on to step 6.
"""

import hashlib
import json
import pathlib
import shutil
import subprocess

import pytest
from preparing import says, teson
from released_runs import RELEASES

pytestmark = pytest.mark.slow


def unpack(case):
    archive = RELEASES / "8c7a1da/conversations.tar.gz"
    subprocess.run(["tar", "-xzf", archive, "-C", case.folder], check=True)
    # A manifest names its sources by absolute paths.
    path = case.folder / "run/data/corpus.json"
    manifest = json.loads(path.read_text())
    del manifest["checksum"]
    for source in manifest["sources"]:
        source["path"] = str(case.folder.resolve() / pathlib.Path(source["path"]).name)
    compact = json.dumps(manifest, separators=(",", ":"), ensure_ascii=False)
    manifest["checksum"] = hashlib.sha256(compact.encode()).hexdigest()
    path.write_text(json.dumps(manifest, indent=1, ensure_ascii=False) + "\n")


def train(case, run, *words, status=0):
    words = ["--run-dir", run, "--steps", 6, "--set", "model.python=none", *words]
    return teson(case, "train", "job.toml", *words, status=status).stderr


def assert_as_released(case, run):
    def column(folder, file, name):
        return [
            json.loads(line)[name] for line in (case.folder / folder / file).read_text().split()
        ]

    assert column(run, "ledger.jsonl", "lanes") == column("expected", "ledger.jsonl", "lanes")
    ours, theirs = (column(folder, "metrics.jsonl", "loss") for folder in (run, "expected"))
    assert max(abs(a - b) for a, b in zip(ours, theirs)) < 1e-3, (ours, theirs)


def test_it_chats_exports_and_resumes(case):
    unpack(case)
    assert teson(case, "generate", "run", "--chat", "1 and 1?").stderr == ""
    teson(case, "export", "run", "out")
    says((case.folder / "out/tokenizer_config.json").read_text(), "chat_template", "| trim")
    assert json.loads((case.folder / "out/config.json").read_text())["eos_token_id"] == [267, 269]
    says(train(case, "run", "--set", "data.version=2", status=2), "the run began with 1")
    said = train(case, "run")
    says(said, "resumed from step 2", "keeps data.version = 1")
    assert "preparing" not in said, said
    assert_as_released(case, "run")


def test_it_resumes_without_its_sources(case):
    unpack(case)
    for source in json.loads((case.folder / "run/data/corpus.json").read_text())["sources"]:
        pathlib.Path(source["path"]).unlink()
    says(train(case, "run"), "resumed from step 2")
    assert_as_released(case, "run")


def test_its_lost_tokens_cannot_be_made_again(case):
    unpack(case)
    shutil.rmtree(case.folder / "run/data")
    checkpoints = sorted(case.folder.glob("run/checkpoints/inc-*/*"))
    says(train(case, "run", status=2), "data.version 1 cannot be made again", "train.init_from")
    assert checkpoints == sorted(case.folder.glob("run/checkpoints/inc-*/*"))


@pytest.mark.parametrize("key", ["data.version", "train.version"])
def test_a_new_run_cannot_choose_an_earlier_version(case, key):
    unpack(case)
    says(train(case, "new", "--set", f"{key}=2", status=2), f"{key}: a new run has the newest")


def test_a_new_run_may_share_its_tokens(case):
    unpack(case)
    says(
        train(
            case, "new", "--set", "data.prepared=run/data", "--set", "data.keep_duplicates=false"
        ),
        "keeps data.version = 1",
    )
    assert_as_released(case, "new")
