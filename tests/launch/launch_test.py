"""`teson launch`: one kill for a loop and for a Trainer, and its command line."""

import json
import re
import subprocess

import pytest
from harness import TESON
from interpreter import needs
from launching import LOOP, SCRIPTS, assert_close, launch, plain, read_lines, sha_of

CLASSIFIER = SCRIPTS / "classifier.py"


def test_a_loop_keeps_its_bits_when_its_leader_dies_and_when_it_is_resumed(case):
    plain(case, [LOOP, "alone.json", "dropout", "latches"])
    command = [LOOP, "out.json", "dropout", "latches", "leaves_a_note"]
    # With min_replicas the survivor waits, so the replacement cannot miss the end.
    sets, kill = ["cluster.min_replicas=2"], ["kill:replica=0,step=4,phase=reduce"]
    first = launch(case, "run", command, replicas=2, sets=sets, inject=kill, options=["--steps=9"])
    assert "replica 0 is back at step 6" in first.text() or "back at step 5" in first.text()
    assert (case.folder / "out.json.note").read_text() == "left\n" * 2
    second = launch(case, "run", command, options=["--shards=2"])
    sha_of(second)
    assert (case.folder / "out.json").read_text() == (case.folder / "alone.json").read_text()
    printed = re.findall(r"^after step (\d+) ", first.text() + second.text(), re.M)
    assert printed == (case.folder / "out.json.log").read_text().split()
    assert printed == [str(step) for step in range(1, 19)], printed
    losses = json.loads((case.folder / "alone.json").read_text())["losses"]
    assert [line["loss"] for line in second.lines("metrics.jsonl")] == losses
    assert [len(line["lanes"]) for line in second.lines("ledger.jsonl")] == [4, 4, 4, 4, 4, 2] * 3
    again = launch(case, "run", command).text()
    assert "script has ended" in again and "teson:" not in again, again
    assert "--rewind 9\n" in again, again


@pytest.mark.slow
def test_a_trainer_logs_what_it_does_alone_when_its_leader_dies(case):
    needs("transformers", "accelerate")
    plain(case, [CLASSIFIER, "alone"])
    sets, kill = ["cluster.min_replicas=2"], ["kill:replica=0,step=8"]
    run = launch(case, "run", [CLASSIFIER, "out"], replicas=2, sets=sets, inject=kill)
    sha_of(run)
    alone, out = case.folder / "alone", case.folder / "out"
    assert_close(read_lines(out / "lines.jsonl"), read_lines(alone / "lines.jsonl"))
    files = [sorted(path.relative_to(each) for path in each.rglob("*")) for each in (alone, out)]
    assert files[0] == files[1], files
    assert_close(*([json.loads((each / "all_results.json").read_text())] for each in (out, alone)))
    assert run.text().count("trained for 18 steps") == 1, run.text()
    assert run.summary()["val_loss_step"] == 18 and "replica 0 is back" in run.text(), run.text()


@pytest.mark.slow
@pytest.mark.forks("torch")
def test_shards_change_no_result_of_an_optimizer_or_of_a_read(case):
    checks, optimizers = SCRIPTS / "sharded_checks.py", ["AdamW {'fused'", "Muon", "coupled"]
    plain(case, [checks, "alone.json", *optimizers])
    launch(case, "run", [checks, "out.json", *optimizers], options=["--shards=2"])
    assert (case.folder / "out.json").read_text() == (case.folder / "alone.json").read_text()


def test_the_job_of_one_process_equals_plain_pytorch_and_refuses_mistakes(case):
    plain(case, [SCRIPTS / "alone_checks.py"])


def test_mistakes_on_the_command_line_are_refused_before_a_worker_starts(case):
    (case.folder / "train.py").write_text("")
    for words, *parts in [
        ([], "expected a script"),
        (["missing.py"], "no script 'missing.py'"),
        (["--nproc-per-node=2", "train.py"], "--replicas N", "--torchrun-ranks N"),
        (["--lr=2", "train.py"], "no option --lr;"),
        (["python", "train.py"], "without `python`"),
        (["--set", "optimizer.learning_rate=1", "train.py"], "learning_rate", "does not support"),
        (["--shards=3", "train.py"], "cluster.shards", "power of two"),
        (["--set", "script.command=[]", "train.py"], "name the script itself"),
    ]:
        command = [TESON.absolute(), "launch", *words]
        done = subprocess.run(command, capture_output=True, text=True, cwd=case.folder, check=False)
        assert done.returncode == 2 and all(part in done.stderr for part in parts), done
        assert "hf_secret" not in done.stderr and not (case.folder / "runs").exists()


def test_a_project_with_a_config_toml_is_not_taken_for_a_run(case):
    project = case.folder / "project"
    project.mkdir()
    files = {project / "config.toml": "rate = 1\n", project / "train.py": ""}
    for path, text in files.items():
        path.write_text(text)
    for options in ([], ["--start-anew"]):
        run = launch(case, "project", [project / "train.py"], options=options, status=2)
        assert "not the folder of a run" in run.text(), run.text()
        assert {path: path.read_text() for path in project.iterdir()} == files


def test_a_script_gets_its_arguments_and_is_told_if_it_never_joins(case):
    text = "import sys\nprint('\\x1b]0;x\\a')\nprint(sys.argv[1:], end='')"
    (case.folder / "train.py").write_text(text)
    arguments = ["--replicas", "[a,b]", "", "--", "train", "-m", "--help", 'a "b"\\', "é"]
    run = launch(case, "run", ["train.py", *arguments], replicas=1, status=2)
    assert run.text().count(f"{arguments}\n") == 1 and "\x1b" not in run.text(), run.text()
    assert "neither called teson.join() nor trained" in run.text(), run.text()


def test_a_yaml_file_with_fsdp_or_deepspeed_gets_a_shard_for_each_gpu(case):
    (case.folder / "train.py").touch()
    words = "launch --on kubernetes --image none --nodes 2 --gpus-per-node 4 --dry-run train.py"

    def shards(text, argument="job.yaml"):
        (case.folder / "job.yaml").write_bytes(text.encode())
        command = [TESON, *words.split(), argument]
        printed = subprocess.run(command, cwd=case.folder, capture_output=True, check=True).stdout
        return int(re.search(rb" shards = (\d+)", printed)[1])

    assert shards("seed: 1\ndeepspeed: zero3.json", "--config=job.yaml") == 4
    assert shards("\ufefffsdp_version: 2\r\n") == 4
    assert shards("fsdp:  # as before\r\n- full_shard\r\n") == 4
    assert shards("deepspeed:\n  zero_optimization:\n    stage: 3\n") == 4
    assert shards("deepspeed: \n# fsdp: full_shard\nseed: 1\nfsdp: # none") == 1
    assert shards("deepspeed: null\nfsdp: False\nother:\n  fsdp_version: 2\n") == 1
