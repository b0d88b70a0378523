"""Promises of the manual that CI tests with real processes, and that no other file of CI covers."""

import json
import re
import shutil
import signal

import pytest
from harness import wait_until
from interpreter import needs
from launching import SCRIPTS, WAITING, launch, plain, start

pytestmark = pytest.mark.forks("torch")

LOOP = """
import json, os, random, sys, time, torch, teson
job, weight = teson.join(), torch.ones((), requires_grad=True)
job.keep(weight=weight)
def train():
    job.accumulate(lambda x: (weight * x).backward(), [1, 2])
"""
# With "plain", the script is a plain PyTorch loop. It keeps only its weights.
UNKEPT = """
import itertools, os, sys, types, torch
if "plain" in sys.argv:
    each = lambda function, items: list(map(function, items))
    job = types.SimpleNamespace(keep=dict, steps=iter, accumulate=each, map=each)
    job.batched = lambda x, n: iter(lambda rest=iter(x): list(itertools.islice(rest, n)), [])
else:
    import teson
    job = teson.join()
class Rows:
    def __len__(self):
        return 24
    def __getitem__(self, index):
        with open("loads", "a") as file:
            print(index, file=file)
        return index
def backward(ids):
    global total, largest
    total, largest = total + int(ids.sum()), max(largest, int(ids.max()))
    seen.extend(ids.tolist())
    (norm(ids[:, None].float()).square().sum() + weight * rate).backward()
    return ids
weight, norm = torch.zeros((), requires_grad=True), torch.nn.BatchNorm1d(1)
job.keep(weight=weight, norm=norm)
generator = torch.Generator().manual_seed(1)
sampler = torch.utils.data.WeightedRandomSampler(torch.ones(24), 24, generator=generator)
loader = torch.utils.data.DataLoader(Rows(), batch_size=2, sampler=sampler)
total, largest, seen, rate, has_decayed = 0, 0, [], 1.0, False
for epoch in job.steps(range(3)):
    for batches in job.steps(job.batched(loader, 2)):
        for ids in job.accumulate(backward, batches):
            sampler.weights[ids] *= 0.1
        if len(seen) >= 8 and not has_decayed:
            rate, has_decayed = rate / 2, True
mean = round(norm.running_mean.item(), 3)
print("RESULT", total, largest, seen, weight.grad.item(), mean, job.map(abs, [-1, -2, -3]))
"""


def result_in(text):
    return re.search("^RESULT (.*)", text, re.M)[1]


@pytest.mark.slow
def test_side_effects_unkept_data_and_a_following_sampler_survive_a_kill_and_a_stop(case):
    (case.folder / "a.py").write_text(UNKEPT)
    expected = result_in(plain(case, ["a.py", "plain"]))
    kill = {"replicas": 2, "sets": WAITING, "inject": ["kill:replica=0,step=8"]}
    text = launch(case, "run", ["a.py"], options=["--steps=15"], **kill).text()
    text += launch(case, "run", ["a.py"], replicas=2).text()
    assert result_in(text) == expected and "teson: `" not in text, text


@pytest.mark.slow
def test_a_resume_that_cannot_restore_a_value_stops_with_its_checkpoint_intact(case):
    (case.folder / "a.py").write_text(f"""{LOOP}
for step in job.steps(range(6)):
    train()
    best = torch.nn.Linear(1, 1) if step == 0 else best
""")
    text = launch(case, "run", ["a.py"], options=["--steps=3"]).text()
    assert "`best` changed by step 1, but a restart would lose that, and so would stop" in text
    last = launch(case, "run", ["a.py"], status=2).text().splitlines()[-1]
    assert "has not restored `best`" in last and "--accept-changes" in last, last
    assert [each.name[-2:] for each in case.folder.glob("run/checkpoints/inc-*")] == ["03"]


@pytest.mark.slow
def test_only_the_worker_that_computes_a_batch_loads_it(case):
    script = UNKEPT.replace("range(3)", "range(1)").replace(".extend(ids.tolist())", "")
    script = script.replace("return 24", "return 480").replace("(24), 24", "(480), 480")
    # With a running maximum, every worker would compute all microbatches.
    script = script.replace("max(largest, int(ids.max()))", "int(ids.max())")
    (case.folder / "a.py").write_text(script)
    launch(case, "run", ["a.py"], replicas=2)
    # Probes and checks load a few batches again. Two workers that load all would make 960.
    assert 480 <= len((case.folder / "loads").read_text().split()) < 640


@pytest.mark.slow
def test_an_unseeded_run_draws_its_seed_and_keeps_it_through_a_signal(case):
    code = """
print("drawn", drawn := (random.random(), torch.rand(()).item()))
for step in job.steps(range(int(sys.argv[1]))):
    train()
    time.sleep(0.02)
print("RESULT", drawn)
"""
    (case.folder / "a.py").write_text(LOOP + code)
    run = start(case, "run", ["a.py", 100], seeds=())
    wait_until(lambda: "step 1/" in run.text(), 120, run.text)
    run.process.send_signal(signal.SIGTERM)
    drawn = re.search("^drawn (.*)", run.wait().text(), re.M)[1]
    assert run.summary()["status"] != "completed", run.text()

    # As with a volume that is not mounted, the run must not begin again.
    (run.folder / "checkpoints").rename(case.folder / "away")
    assert "holds no checkpoint" in launch(case, "run", ["a.py", 100], seeds=(), status=2).text()
    shutil.rmtree(run.folder / "checkpoints")
    (case.folder / "away").replace(run.folder / "checkpoints")
    resumed = launch(case, "run", ["a.py", 100], seeds=())
    assert result_in(resumed.text()) == drawn and "resumed from step" in resumed.text()
    assert result_in(launch(case, "other", ["a.py", 1], seeds=()).text()) != drawn


@pytest.mark.slow
def test_a_job_file_may_raise_the_steps_and_its_secrets_are_not_stored(case):
    def edit(**settings):
        (case.folder / "job.json").write_text(json.dumps(settings))

    code = "for _ in job.steps(range(json.load(open('job.json'))['max_steps'])): train()"
    (case.folder / "a.py").write_text(LOOP + code)
    command = ["a.py", "job.json"]
    edit(max_steps=4, rate=1, api_key="planted-secret")
    run = launch(case, "run", command)
    stored = (each.read_bytes() for each in run.folder.rglob("*") if each.is_file())
    assert not any(b"planted-secret" in each for each in stored)
    edit(max_steps=6, rate=2, api_key="rotated")
    text = launch(case, "run", command, options=["--rewind=3"], status=2).text()
    assert "rate has changed from 1 to 2" in text, text
    edit(max_steps=6, rate=1, api_key="rotated")
    assert launch(case, "run", command).summary()["steps"] == 6


@pytest.mark.slow
def test_a_script_with_a_process_group_is_sent_to_torchrun(case):
    (case.folder / "a.py").write_text("import torch\ntorch.distributed.init_process_group()")
    text = launch(case, "run", ["a.py"], status=2).text()
    assert "`teson torchrun --nproc-per-node 1 a.py`" in text, text


@pytest.mark.slow
@pytest.mark.forks("transformers")
def test_a_command_that_starts_torchrun_trains_in_the_workers_with_the_batch_of_lanes(case):
    needs("transformers", "accelerate")
    (case.folder / "train.py").write_text("""import tiny_trainer
trainer = tiny_trainer.make(gradient_accumulation_steps=1, max_steps=2, save_strategy="no")
trainer.train()
""")
    command = "import subprocess\nsubprocess.run(['torchrun', '--nproc-per-node=3', 'train.py'])"
    (case.folder / "a.py").write_text(command)
    run = launch(case, "run", ["a.py"], options=["--lanes=3"], env={"PYTHONPATH": str(SCRIPTS)})
    assert [len(line["lanes"]) for line in run.lines("ledger.jsonl")] == [3, 3], run.text()


@pytest.mark.soak
@pytest.mark.forks("transformers")
@pytest.mark.parametrize("kind", ["weighted", "mixing"])
def test_a_trainers_sampler_may_follow_the_training(case, kind):
    command = [SCRIPTS / "following_samplers.py", kind]
    expected = result_in(plain(case, command))
    kill = {"replicas": 2, "sets": WAITING, "inject": ["kill:replica=0,step=3"]}
    launch(case, "run", command, options=["--steps=9"], **kill)
    assert result_in(launch(case, "run", command).text()) == expected
