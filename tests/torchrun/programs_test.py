"""Public programs from PyPI lose a rank after step 13, and resume from their save of step 10."""

import re
import signal

import pytest
from torchrunning import BUILD, MATCHES, PROGRAMS, TWO, expect, install, start, torchrun, weights

pytestmark = pytest.mark.soak

RESUMES = {
    "litgpt": "--resume=true",
    "megatron": "",
    "mmengine": "--resume",
    "olmo_core": "",
    "torchtitan": "",
    "trainer_4_46": "",
    "ultralytics": "{out/train*/weights/last.pt}",
}


@pytest.mark.parametrize("name", RESUMES)
def test_resumes(case, name):
    words = [*TWO, f"--resume={RESUMES[name]}", PROGRAMS / f"with_{name}.py"]
    if name == "ultralytics":  # It loads the moving average of its weights.
        words.insert(0, "--resume-check=warn")
    run = expect(start(case, *words, STRATEGY="ddp", **install(name)), 0)
    verdict = "the weights are only near" if name == "ultralytics" else f"{MATCHES};"
    assert f"resumed from step 10 ({verdict}" in run.text(), run.text()[-6000:]
    assert run.summary()["steps"] == 25 and "not checked in full" not in run.text()


@pytest.mark.parametrize("name", ["torchtitan", "trainer_4_46"])
def test_resumes_from_a_snapshot(case, name):
    words = [*TWO, "--snapshots=0", PROGRAMS / f"with_{name}.py"]
    run = expect(start(case, *words, KILL_AFTER=19, PAUSE=0.5, **install(name)), 0)
    resume = rf"resumed from step 1[1-8] \({MATCHES}; from a snapshot"
    assert re.search(resume, run.text()) and "differs" not in run.text(), run.text()[-6000:]


def megatron_lm(out, *more):
    words = [f"--save={out}", f"--load={out}", "--save-interval=1000", "--train-iters=30", *more]
    return [*TWO, PROGRAMS / "with_megatron_lm.py", *words]


def test_megatron_lm_saves_at_a_preemption_but_not_on_the_timer(case):
    variables = install("megatron") | {"KILL": 0}
    (slow := case.folder / "slow").touch()
    run = start(case, "--snapshots=0", *megatron_lm("out"), **variables)
    run.wait_step(4, 300)
    run.signal_all(signal.SIGTERM)
    expect(run, 1, "stopped")
    saved = int((case.folder / "out/latest_checkpointed_iteration.txt").read_text())
    assert 4 <= saved < 30 and len(list(case.folder.glob("out/iter_*"))) == 1
    slow.unlink()
    run = expect(start(case, *megatron_lm("out"), **variables), 0, f"from step {saved} ({MATCHES}")
    assert weights(run.text()) == weights(torchrun(case, *megatron_lm("plain"), **variables))


def test_megatron_lm_takes_non_persistent_checkpoints_on_the_timer(case):
    variables = install("megatron")
    (slow := case.folder / "slow").touch()
    words = megatron_lm("out", "--non-persistent-ckpt-type=global")
    (torn := case.folder / "out/non_persistent/iter_0000099").mkdir(parents=True)
    text = expect(start(case, "--snapshots=1", *words, **variables), 0).text()
    assert re.search(rf"resumed from step ([5-9]|1[0-2]) \({MATCHES}", text), text[-6000:]
    assert "should_save" not in text and "differs" not in text and "in full" not in text, text
    assert [each.name for each in case.folder.glob("out/iter_*")] == ["iter_0000030"]
    assert len(list(case.folder.glob("out/non_persistent/iter_*"))) == 2 and not torn.exists()
    slow.unlink()
    assert weights(text) == weights(torchrun(case, *megatron_lm("plain"), **variables))


def test_torchtunes_own_launcher_is_followed(case):
    file = "epoch_{#out/epoch_*}/model-00001-of-00001.safetensors"
    resume = f"--resume=resume_from_checkpoint=True checkpointer.checkpoint_files=[{file}]"
    tune = [BUILD / "programs/torchtune/bin/tune", "run", *TWO, "with_torchtune"]
    words = [resume, "--no-python", *tune, "--config", "llama3_2/1B_full"]
    run = expect(start(case, *words, **install("torchtune")), 0, "on 2 ranks")
    assert re.search(rf"resumed from step 10 \({MATCHES};", run.text()), run.text()[-6000:]
