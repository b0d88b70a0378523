# ctest: parallel
"""The stored runs and the configurations of each release, in tests/releases, still work."""

import json
import subprocess

from harness import SOURCE, TESON, main

RELEASES = SOURCE / "tests/releases"


def teson(case, *words, status=0):
    done = subprocess.run(
        [TESON.absolute(), *words], cwd=case.folder, capture_output=True, text=True, check=False
    )
    assert done.returncode == status, f"{words}\n{done.stderr}"
    return done


def unpack(case, release):
    subprocess.run(["tar", "-xzf", RELEASES / release / "run.tar.gz"], cwd=case.folder, check=True)
    (checkpoint,) = case.folder.glob("run/checkpoints/inc-*")
    return checkpoint


def assert_generates_as_released(case, *model):
    done = teson(case, "generate", *model, "--prompt", "The keeper", "--top-k=3", "--tokens=12")
    assert done.stdout == (case.folder / "expected/text").read_text(), done.stdout


def use_run(case, release, checkpoint_format):
    def column(path, name):
        return [json.loads(line)[name] for line in (case.folder / path).read_text().splitlines()]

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
        assert column("run/ledger.jsonl", "lanes") == column("expected/ledger.jsonl", "lanes")
        ours, theirs = (column(f"{name}/metrics.jsonl", "loss") for name in ("run", "expected"))
        assert max(abs(a - b) for a, b in zip(ours, theirs)) < 1e-4, (ours, theirs)


def a_run_of_2ccb38d_generates_exports_reports_and_resumes(case):
    use_run(case, "2ccb38d", checkpoint_format=1)


def a_sharded_run_of_8c7a1da_generates_exports_reports_and_resumes(case):
    use_run(case, "8c7a1da", checkpoint_format=2)


def a_moved_checkpoint_of_2ccb38d_asks_for_its_tokenizer(case):
    unpack(case, "2ccb38d").rename(case.folder / "moved")
    assert "--data" in teson(case, "export", "moved", "out", status=2).stderr
    assert not (case.folder / "out").exists()
    assert_generates_as_released(case, "moved", "--data", "run/data")


def their_configurations_are_accepted(case):
    configs = sorted(RELEASES.glob("*/configs/*.toml"))
    assert len(configs) >= 7
    for config in configs:
        assert f'name = "{config.stem}"'.replace("_", "-") in teson(
            case, "config", config
        ).stdout.replace("_", "-")
        if config.stem == "tiny":
            sets = ["train.steps=2", "train.evaluate_every=50"]
            assert case.train(config.parts[-3], config=config, sets=sets).summary()["steps"] == 2


if __name__ == "__main__":
    main(
        a_run_of_2ccb38d_generates_exports_reports_and_resumes,
        a_sharded_run_of_8c7a1da_generates_exports_reports_and_resumes,
        a_moved_checkpoint_of_2ccb38d_asks_for_its_tokenizer,
        their_configurations_are_accepted,
    )
