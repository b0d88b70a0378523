"""`teson launch` gives plain Python's result, or says why not."""

import json
import os
import re
import shutil
import subprocess

import pytest
from harness import TESON
from interpreter import PACKAGE, PYTHON
from launching import ENVIRONMENT, SCRIPTS, WAITING, assert_close, launch, plain
from sweeps import SEED, amount

pytestmark = [pytest.mark.soak, pytest.mark.forks("transformers")]

RESEARCH = SCRIPTS / "research.py"
LOOP = """
import torch, teson
job, model = teson.join(), torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
job.keep(model=model, optimizer=optimizer)
def step():
    job.accumulate(lambda x: model(x).square().mean().backward(), torch.randn(2, 4))
    optimizer.step(), optimizer.zero_grad()
"""


def result_in(text):
    return [json.loads(line) for line in re.findall(r"^RESULT (.*)", text, re.M)]


def plain_result(case, command):
    result = result_in(plain(case, command))
    shutil.rmtree(case.folder / "out")
    return result


def test_generated_trainers(case):
    for first in range(SEED, SEED + amount(sampled=50, whole=300), 50):
        print(plain(case, [SCRIPTS / "generated_trainers.py", first, 50]), flush=True)


def test_a_meter_that_each_stage_makes_on_first_use(case):
    assert "{'equal': 1}" in plain(case, [SCRIPTS / "generated_trainers.py", 202856, 1])


def test_an_object_that_was_replaced_only_once_before_a_restart_is_restored(case):
    assert "{'equal': 1}" in plain(case, [SCRIPTS / "generated_trainers.py", 2056, 1])


def test_every_tuner_of_peft(case):
    print(plain(case, [SCRIPTS / "peft_tuners.py"]))


def test_a_replacement_in_the_second_fold_keeps_files_sums_and_guarded_changes(case):
    command = [RESEARCH, "folds", "steers", "guards"]
    expected = plain_result(case, command)
    kill = ["kill:replica=0,step=11"]
    text = launch(case, "run", command, replicas=2, sets=WAITING, inject=kill).text()
    assert_close(result_in(text), expected)
    assert "is back" in text and "teson: `" not in text and "not restored" not in text, text


@pytest.mark.forks("torch")
@pytest.mark.parametrize("replicas", [1, 2])
def test_microbatches_append_to_a_long_list_in_their_order(case, replicas):
    (case.folder / "a.py").write_text(f"""{LOOP}
history = list(range(-5000, 0))
def compute(number):
    model(torch.ones(4)).sum().backward()
    history.extend([number] * (number % 3))
for first in job.steps(range(0, 30, 5)):
    job.accumulate(compute, range(first, first + 5))
    history.append("step")
print("RESULT", len(history), history[4999:])
""")
    expected = plain(case, ["a.py"])
    kill = {"sets": WAITING, "inject": ["kill:replica=0,step=3"]} if replicas > 1 else {}
    text = launch(case, "run", ["a.py"], replicas=replicas, **kill).text()
    assert expected in text and "teson: `" not in text, text


def test_a_resume_on_shards_keeps_files_and_sums(case):
    command = [RESEARCH, "folds", "steers"]
    expected = plain_result(case, command)
    launch(case, "run", command, options=["--steps=11"])
    assert_close(result_in(launch(case, "run", command, options=["--shards=2"]).text()), expected)


@pytest.mark.forks("torch")
@pytest.mark.parametrize("layout", ["--replicas=2", "--shards=2"])
def test_a_meter_that_only_the_main_process_resets(case, layout):
    (case.folder / "meters.py").write_text(
        "import torch\nclass Meter:\n"
        " def reset(self): self.count, self.total = 0, torch.zeros(())\n"
        " def __call__(self, *_): self.count += 1; self.total += 0.5\n"
    )
    code = """
import meters, os
(meter := meters.Meter()).reset()
model.register_forward_hook(meter)
for n in job.steps(range(12)):
    step()
    if int(os.environ.get("RANK", 0)) == 0 and n % 3 == 2:
        print("RESULT", [meter.count, meter.total.item()])
        meter.reset()
"""
    (case.folder / "a.py").write_text(LOOP + code)
    text = launch(case, "run", ["a.py"], replicas=None, options=[layout]).text()
    assert result_in(text) == [[6, 3.0]] * 4 and "teson: `" not in text, text


@pytest.mark.forks("torch")
def test_an_abandoned_loader_may_be_collected_while_the_loaders_are_saved(case):
    code = """
import gc
gc.disable()
class Collecting(torch.utils.data.DataLoader):
    def __getattribute__(self, name):
        if name == "generator":
            gc.collect()
        return super().__getattribute__(name)
loader = Collecting(range(8))
total = sum(loader).item()
for _ in job.steps(range(4)):
    step()
    cycle = [torch.utils.data.DataLoader(range(4))]
    total += sum(cycle[0]).item()
    cycle.append(cycle)
    del cycle
print("RESULT", total)
"""
    (case.folder / "a.py").write_text(LOOP + code)
    run = launch(case, "run", ["a.py"], sets=["checkpoint.every=1"])
    assert result_in(run.text()) == [28 + 4 * 6] and not run.summary()["failures"], run.text()


@pytest.mark.forks("torch")
def test_a_state_dict_may_know_parameters_by_their_addresses(case):
    code = """
class Sums:
    values = [0.0, 0.0]
    def state_dict(self):
        ids = list(map(id, model.parameters()))
        return {"params": ids, "state": dict(zip(ids, self.values))}
    def load_state_dict(self, saved):
        self.values = [saved["state"][number] for number in saved["params"]]
job.keep(sums=(sums := Sums()))
for _ in job.steps(range(8)):
    step()
    sums.values = [sums.values[0] + 1, sums.values[1] + 2]
print("RESULT", sums.values)
"""
    (case.folder / "a.py").write_text(LOOP + code)
    kill = ["kill:replica=0,step=3"]
    text = launch(case, "run", ["a.py"], replicas=2, sets=WAITING, inject=kill).text()
    assert result_in(text) == [[8, 16]] and "is back" in text, text


@pytest.mark.forks("torch")
@pytest.mark.parametrize("layout", ["--replicas=2", "--shards=2"])
def test_logs_that_all_workers_have_opened(case, layout):
    code = """
import os
once, guarded, everyone, mixed = logs = [open(name, "w") for name in "abcd"]
status = open("status", "w")
for log in logs:
    print(0, file=log)
for n in job.steps(range(1, 15)):
    step()
    job.once(lambda: print(n, file=once) or print("a longer line", file=mixed))
    if int(os.environ.get("RANK", 0)) == 0:
        print(n, file=guarded)
    print(n, file=everyone), print(n, file=mixed)
    print(n, file=status), status.seek(0)
for log in logs:
    log.close()
"""
    (case.folder / "a.py").write_text(LOOP + code)
    kill = {"replicas": 2, "sets": WAITING, "inject": ["kill:replica=0,step=3"]}
    first = launch(case, "run", ["a.py"], options=["--steps=10"], **kill).text()
    assert (case.folder / "status").read_text() == "10\n"
    second = launch(case, "run", ["a.py"], replicas=None, options=[layout]).text()
    for name in "abc":
        assert (case.folder / name).read_text().split() == list(map(str, range(15))), name
    for text in (first, second):
        assert set(re.findall("different text to '(.*?)'", text)) == {"d"}, text
        assert "teson: `" not in text and "not restored" not in text, text


@pytest.mark.forks("torch")
def test_a_late_worker_does_not_truncate_the_header_of_a_log(case):
    code = """
import time
for epoch in job.steps(range(2)):
    time.sleep(0 if teson.launch.current.runner().workers.leads else 0.7)
    with open("log", "w") as log:
        if teson.launch.current.runner().workers.leads:
            print("header", file=log)
        for n in job.steps(range(2)):
            step()
            job.once(lambda: print(n, file=log))
"""
    (case.folder / "a.py").write_text(LOOP + code)
    launch(case, "run", ["a.py"], replicas=2)
    assert (case.folder / "log").read_text().split() == ["header", "0", "1"]


@pytest.mark.forks("torch")
@pytest.mark.parametrize("layout", ["--replicas=2", "--shards=2"])
def test_exactly_the_files_with_repeated_lines_are_named(case, layout):
    code = """
import os
def append(name, text="line\\n"):
    with open(name, "a") as file:
        file.write(text)
held, held_guarded = open("held.log", "a"), open("held_guarded.log", "a")
for n in job.steps(range(4)):
    step()
    append("reopened.log"), append("touched.log", ""), print("line", file=held)
    job.once(lambda: append("once.log"))
    job.map(append, ["first.log", "second.log"])
    if int(os.environ.get("RANK", 0)) == 0:
        append("guarded.log"), print("line", file=held_guarded)
append("last.log")
"""
    (case.folder / "a.py").write_text(LOOP + code)
    text = launch(case, "run", ["a.py"], replicas=None, options=[layout]).text()
    named = re.findall(r"the code that appends to '.*/(\w+).log'", text)
    assert sorted(named) == ["held", "last", "reopened"], text
    for name in ("once", "guarded", "held_guarded"):
        assert (case.folder / f"{name}.log").read_text() == "line\n" * 4, name


CALLBACK = """
import collections, types, tiny_trainer, transformers
class Monitor(transformers.TrainerCallback):
    def __init__(self):
        self.calls, self.history, self.is_late = 0, collections.defaultdict(list), False
        self.meter, self.large = types.SimpleNamespace(total=0), [0.5] * 20000
    def on_step_begin(self, args, state, control, **_):
        self.calls += 1
        {}
trainer = tiny_trainer.make([monitor := Monitor()], gradient_accumulation_steps=2, save_steps=99)
trainer.train()
print("RESULT", [monitor.calls, monitor.meter.total, *monitor.history.values()])
"""
WITH_SCRIPTS = {"PYTHONPATH": str(SCRIPTS)}


def test_a_successor_has_what_a_callback_changes_under_a_guard(case):
    code = """if state.is_world_process_zero:
            self.history[self.calls // 6].append(self.calls)
            self.meter.total += self.calls
            self.meter.total += self.large[-1] * (self.calls > 1) + 100 * (not self.is_late)
            self.large, self.is_late = [self.calls] * 20000, True"""
    (case.folder / "a.py").write_text(CALLBACK.format(code))
    kill = {"replicas": 2, "sets": WAITING, "inject": ["kill:replica=0,step=4"]}
    text = launch(case, "run", ["a.py"], env=WITH_SCRIPTS, **kill).text()
    assert result_in(text) == [[8, 36 + 28 + 100, [1, 2, 3, 4, 5], [6, 7, 8]]], text


def test_all_workers_train_with_the_settings_that_a_guard_changes(case):
    (case.folder / "a.py").write_text("""
import tiny_trainer, transformers
offset, seen, steps, is_late = 0, [], [], False
class Anneal(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        if is_late and state.is_world_process_zero:
            pass
        steps.append(state.global_step)
    def on_epoch_begin(self, args, state, control, **_):
        global offset
        if state.is_world_process_zero:
            offset = 100
    def on_step_end(self, args, state, control, **_):
        global is_late
        if state.is_world_process_zero:
            args.alpha += 1
            args.is_on = args.alpha != 3
            args.table[5] = 1000 * (state.global_step >= 4)
            args.rate += 4
            is_late = True
        args.rate /= 2
trainer = tiny_trainer.make([Anneal()], gradient_accumulation_steps=2, save_steps=99)
args = trainer.args
args.alpha, args.is_on, args.table, args.rate = 0, True, [0] * 100, 8.0
def note(*_):
    seen.append([offset + args.alpha * args.is_on, args.table[5], args.rate, len(steps)])
trainer.model.register_forward_hook(note)
trainer.train()
print("RESULT", seen)
""")
    text = launch(case, "run", ["a.py"], env=WITH_SCRIPTS, replicas=2, sets=WAITING).text()
    expected = [[100 + n * (n != 3), 1000 * (n >= 4), 4 + 4 / 2**n, n + 1] for n in range(8)]
    assert result_in(text) == [[each for each in expected for _ in "ab"]], text


@pytest.mark.forks("torch")
def test_meters_that_come_to_share_their_sums(case):
    """torchmetrics joins metrics with equal states after their first update."""
    code = """
class Meters:
    def __init__(self): self.a, self.b, self.are_joined = torch.zeros(()), torch.zeros(()), False
    def update(self, value):
        self.b += value
        if not self.are_joined:
            self.a += value
            self.a, self.are_joined = self.b, True
meters = Meters()
for n in job.steps(range(1, 13)):
    step()
    if n % 4 == 0:
        job.map(meters.update, [n, n + 1])
        job.once(lambda: print("RESULT", [meters.a.item(), meters.b.item()]))
        meters.a = meters.b = torch.zeros(())
"""
    (case.folder / "a.py").write_text(LOOP + code)
    text = launch(case, "run", ["a.py"], replicas=2).text()
    assert result_in(text) == [[9, 9], [17, 17], [25, 25]], text


@pytest.mark.parametrize(
    "code",
    [
        "tiny_trainer.torch.nn.utils.clip_grad_norm_(trainer.model.parameters(), 0.01)",
        "control.should_training_stop = self.calls == 3",
    ],
)
def test_a_callback_runs_between_microbatches(case, code):
    script = CALLBACK.format(code).replace("on_step_begin", "on_substep_end")
    script += 'print("RESULT", [x.abs().sum().item() for x in trainer.model.parameters()])'
    (case.folder / "a.py").write_text(script)
    expected = result_in(plain(case, ["a.py"], env={"PYTHONPATH": f"{SCRIPTS}:{PACKAGE}"}))
    text = launch(case, "run", ["a.py"], env=WITH_SCRIPTS, replicas=2).text()
    assert result_in(text) == [expected[0], pytest.approx(expected[1], rel=1e-5)], text


@pytest.mark.parametrize("history", ["self.history", "history"])
def test_a_successor_that_lacks_a_guarded_history_stops_unless_accepted(case, history):
    code = f"""if state.is_world_process_zero:
            if not {history}:
                self.file = open("log", "a", buffering=1)
            {history}[self.calls] = 0
            print(self.calls, file=self.file)"""
    (case.folder / "a.py").write_text("history = {}" + CALLBACK.format(code))
    kill = {"replicas": 2, "sets": WAITING, "inject": ["kill:replica=0,step=4"]}
    text = launch(case, "run", ["a.py"], env=WITH_SCRIPTS, status=1, **kill).text()
    assert re.search("only it had changed `(Monitor.)?history`", text), text
    (case.folder / "log").unlink()
    launch(case, "accepted", ["a.py"], env=WITH_SCRIPTS, options=["--accept-changes"], **kill)
    assert (case.folder / "log").read_text().split() == list("12345678")


def test_a_function_that_an_evaluation_sets_aside_is_not_lost(case):
    """transformers' example for question answering does this with `compute_metrics`."""
    (case.folder / "a.py").write_text("""
import tiny_trainer
def counter():
    calls = []
    return lambda: calls.append(0) or len(calls)
def evaluate(**options):
    count, trainer.count = trainer.count, None
    metrics = type(trainer).evaluate(trainer, trainer.train_dataset)
    trainer.count = count
    count()
    return metrics
trainer = tiny_trainer.make([], gradient_accumulation_steps=2, save_steps=3)
trainer.args.eval_strategy, trainer.args.eval_steps = "steps", 2
trainer.count, trainer.evaluate = counter(), evaluate
trainer.train()
print("RESULT", [trainer.count()])
""")
    launch(case, "run", ["a.py"], env=WITH_SCRIPTS, options=["--steps=5"])
    text = launch(case, "run", ["a.py"], env=WITH_SCRIPTS).text()
    assert result_in(text) == [[5]] and "trainer.count" not in text, text


def test_all_workers_know_what_the_trainers_checkpoint_has_noted(case):
    code = """if self.calls == 8:
            self.meter.total = +state.stateful_callbacks["TrainerControl"]["args"]["should_save"]"""
    (case.folder / "a.py").write_text(CALLBACK.format(code).replace("=99", "=5"))
    kill = {"replicas": 2, "sets": WAITING, "inject": ["kill:replica=0,step=7"]}
    text = launch(case, "run", ["a.py"], env=WITH_SCRIPTS, **kill).text()
    assert result_in(text) == [[8, 1]], text


def test_sums_that_a_script_adds_to_the_trainers_state_and_control(case):
    (case.folder / "a.py").write_text("""
import collections, tiny_trainer, transformers
class Extend(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        state.counts, control.counts = collections.defaultdict(int), collections.defaultdict(int)
def count(*_):
    trainer.state.counts[trainer.state.global_step // 7] += 1
    trainer.control.counts[trainer.state.global_step // 7] += 10
trainer = tiny_trainer.make([Extend()], gradient_accumulation_steps=2, save_strategy="no")
trainer.model.register_forward_hook(count)
trainer.train()
print("RESULT", [*trainer.state.counts.values(), *trainer.control.counts.values()])
""")
    kill = {"replicas": 2, "sets": WAITING, "inject": ["kill:replica=0,step=3"]}
    text = launch(case, "run", ["a.py"], env=WITH_SCRIPTS, **kill).text()
    assert result_in(text) == [[14, 2, 140, 20]] and "teson: `" not in text, text


@pytest.mark.parametrize(
    "step, status, words", [(2, 0, "may not find its batch"), (3, 1, "between microbatches")]
)
def test_a_change_of_the_accumulation_steps_is_named(case, step, status, words):
    """After three steps of two batches, the next multiple of four lies within a step."""
    code = f"if self.calls == {step}: args.gradient_accumulation_steps = 4"
    (case.folder / "a.py").write_text(CALLBACK.format(code).replace("step_begin", "step_end"))
    text = launch(case, "run", ["a.py"], env=WITH_SCRIPTS, status=status).text()
    assert "`args.gradient_accumulation_steps` has changed from 2 to 4" in text, text
    assert words in text, text


@pytest.mark.cold
def test_keys_that_are_addresses_survive_restarts(case):
    code = """
lazy, eager = {}, {id(each): 0 for each in model.parameters()}
job.keep(state=(state := dict(counts=dict(eager), chosen={id(model.bias)})))
for _ in job.steps(range(6)):
    step()
    for each in model.parameters():
        for table in (lazy, eager, state["counts"]):
            table[id(each)] = table.get(id(each), 0) + 1 + (id(each) in state["chosen"])
print("RESULT", [list(table.values()) for table in (lazy, eager, state["counts"])])
"""
    (case.folder / "a.py").write_text(LOOP + code)
    for options in (["--steps=2"], ["--steps=4"], []):
        text = launch(case, "run", ["a.py"], options=options).text()
    assert result_in(text) == [[[6, 12]] * 3] and "teson: `" not in text, text


def test_a_scheduler_that_a_callback_replaces_is_named_and_stops_the_resume(case):
    code = """if self.calls == 2:
            trainer.lr_scheduler = transformers.get_scheduler("cosine", trainer.optimizer, 3, 6)"""
    (case.folder / "a.py").write_text(CALLBACK.format(code))
    text = launch(case, "run", ["a.py"], env=WITH_SCRIPTS, options=["--steps=3"]).text()
    assert "`trainer.lr_scheduler` changed by step 2" in text, text
    text = launch(case, "run", ["a.py"], env=WITH_SCRIPTS, status=2).text()
    assert "has not restored `trainer.lr_scheduler`" in text, text


def test_a_count_that_will_change_the_loss_has_its_true_value_in_each_microbatch(case):
    expected = plain_result(case, [RESEARCH, "warms_up"])
    text = launch(case, "run", [RESEARCH, "warms_up"], replicas=2).text()
    assert_close(result_in(text), expected)
    assert "in order" not in text, text


def test_an_error_over_the_runs_own_files_is_explained(case):
    launch(case, "run", [RESEARCH, "refuses"], options=["--steps=3"])
    text = launch(case, "run", [RESEARCH, "refuses"], status=2).text()
    assert "folder is in use" in text and "a restart runs the script again" in text, text


def test_a_duration_that_the_trainer_measures_is_no_edit(case):
    (case.folder / "a.py").write_text("""import os, tiny_trainer
trainer = tiny_trainer.make(max_steps=4, save_strategy="no")
trainer.evaluate(trainer.train_dataset[:4])
trainer.model_preparation_time += os.getpid()
trainer.train()
""")
    env = {"PYTHONPATH": str(SCRIPTS)}
    launch(case, "run", ["a.py"], options=["--steps=2"], env=env)
    text = launch(case, "run", ["a.py"], env=env).text()
    assert "resumed from step 2" in text and "has changed from" not in text, text


def test_a_rewind_to_another_output_dir_leaves_the_finished_model(case):
    (case.folder / "a.py").write_text("""import os, tiny_trainer
trainer = tiny_trainer.make(output_dir=f"out-{os.environ['RATE']}", save_strategy="no",
                            learning_rate=float(os.environ["RATE"]))
trainer.train()
trainer.save_model()
""")
    first, second = (case.folder / f"out-{rate}/model.safetensors" for rate in ("0.01", "0.02"))
    launch(case, "run", ["a.py"], sets=["checkpoint.every=4"], env=WITH_SCRIPTS | {"RATE": "0.01"})
    finished = first.read_bytes()
    options = ["--rewind=4", "--accept-changes"]
    launch(case, "run", ["a.py"], options=options, env=WITH_SCRIPTS | {"RATE": "0.02"})
    assert first.read_bytes() == finished != second.read_bytes()


def test_edited_settings_are_named_and_applied_or_refused(case):
    def edit(**settings):
        settings["lr_scheduler_type"] = "constant"
        (case.folder / "job.json").write_text(json.dumps(settings))

    command = [RESEARCH, "job.json"]
    edit(learning_rate=0.01, max_steps=12)
    expected = plain_result(case, command)
    edit(learning_rate=0.01, max_steps=8)
    launch(case, "run", command, options=["--steps=3"])
    edit(learning_rate=0.01, max_steps=12)
    text = launch(case, "run", command).text()
    assert "job.json: max_steps has changed from 8 to 12" in text, text
    assert_close(result_in(text), expected)

    edit(learning_rate=0.002, max_steps=12)
    assert "'job.json' was edited after this run had ended" in launch(case, "run", command).text()
    text = launch(case, "run", command, options=["--rewind=3"], status=2).text()
    assert "learning_rate has changed from 0.01 to 0.002" in text, text
    run = launch(case, "run", command, options=["--accept-changes"])
    rates = [line["learning_rate"] for line in run.lines("metrics.jsonl")]
    assert rates[-9:] == pytest.approx([0.002] * 9), run.text()


@pytest.mark.forks("torch")
def test_steps_in_a_section_of_the_job_file_can_be_raised(case):
    code = "import json\nsteps = json.load(open('job.json'))['training']['max_steps']\n"
    (case.folder / "a.py").write_text(code + LOOP + "for _ in job.steps(range(steps)): step()")
    for steps, options in ((4, ["--steps=2"]), (6, [])):
        (case.folder / "job.json").write_text(json.dumps({"training": {"max_steps": steps}}))
        run = launch(case, "run", ["a.py", "job.json"], options=options)
    assert "training.max_steps has changed from 4 to 6" in run.text(), run.text()
    assert run.summary()["steps"] == 6


@pytest.mark.forks("torch")
def test_another_job_file_is_another_run(case):
    (case.folder / "a.py").write_text(LOOP + "for _ in job.steps(range(2)): step()")
    for name in ("one.yaml", "two.yaml", "one.yaml", "two.yaml"):
        words = [TESON.absolute(), "launch", f"--set=model.python={PYTHON}", "a.py", name]
        subprocess.run(words, cwd=case.folder, env=os.environ | ENVIRONMENT, check=True)
    assert len(list(case.folder.glob("runs/*/summary.json"))) == 2


@pytest.mark.forks("torch")
def test_half_a_file_is_set_aside_in_the_next_session(case):
    (case.folder / "die").write_text("once")
    command = [SCRIPTS / "prepares.py"]
    launch(case, "run", command, sets=["cluster.restarts_max=0"], status=1)
    launch(case, "run", command)
    assert (case.folder / "data/rows.txt").read_text() == "first\nsecond\n"


@pytest.mark.forks("torch")
def test_the_check_takes_iterations_of_many_steps(case):
    loops = "for _ in job.steps(range(5)):\n for _ in range(16): step()"
    (case.folder / "a.py").write_text(LOOP + loops)
    text = launch(case, "run", ["a.py"], replicas=2, options=["--check"]).text()
    assert "after step 16 has changed no bit, nor has a live rejoin" in text, text


@pytest.mark.forks("torch")
def test_the_check_crosses_the_outermost_of_three_loops(case):
    loops = (
        "for rollout in job.steps(range(3)):\n print('rollout', rollout)\n"
        " for _ in job.steps(range(9)):\n  for _ in job.steps(range(9)): step()"
    )
    (case.folder / "a.py").write_text(LOOP + loops)
    text = launch(case, "run", ["a.py"], options=["--check"]).text()
    assert "rollout 1" in text and "check passed" in text, text
