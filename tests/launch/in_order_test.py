"""Microbatches that depend on each other give the result of a plain PyTorch loop."""

import json
import re

import on_device
import pytest
from launching import LOOP, SCRIPTS, WAITING, launch, plain, sha_of

pytestmark = pytest.mark.forks("torch")

SCRIPT = SCRIPTS / "dependent.py"
OF_EFFECTS = ["smoothed", "first_use", "warm_up", "buffer", "flag", "large"]
CASES = [*OF_EFFECTS, "twice", "clears", "adversarial"]


def assert_plain_result(case, text, names):
    def results_in(text):
        return json.loads(re.search("^RESULT (.*)", text, re.M)[1])

    expected, found = results_in(plain(case, [SCRIPT, "--plain", *names])), results_in(text)
    for name in names:
        assert found[name] == pytest.approx(expected[name], rel=1e-4, abs=1e-6), (name, text)


@pytest.mark.slow
def test_dependent_microbatches_are_computed_in_order(case):
    text = launch(case, "run", [SCRIPT, *CASES], replicas=2).text()
    assert_plain_result(case, text, CASES)
    assert "a microbatch changes `net.centre`, so every worker must" in text


@pytest.mark.soak
def test_computing_in_order_changes_no_bit_on_a_device(case):
    on_one = {"sets": ["train.device=cuda"], "env": on_device.environment()}
    runs = [
        launch(case, name, [LOOP, "out.json"], options=options, **on_one)
        for name, options in [("divided", []), ("ordered", ["--in-order"])]
    ]
    assert sha_of(runs[0]) == sha_of(runs[1])


@pytest.mark.soak
@pytest.mark.parametrize("name", CASES)
def test_a_kill_and_a_resume_on_one_worker_keep_the_bits(case, name):
    kill = {"replicas": 2, "sets": WAITING, "inject": ["kill:replica=0,step=3,phase=reduce"]}
    launch(case, "run", [SCRIPT, name], options=["--steps=5"], **kill)
    run = launch(case, "run", [SCRIPT, name])
    assert_plain_result(case, run.text(), [name])
    assert sha_of(run) == sha_of(launch(case, "alone", [SCRIPT, name]))


@pytest.mark.soak
def test_shards_compute_in_order_but_have_no_earlier_gradients(case):
    run = launch(case, "run", [SCRIPT, *OF_EFFECTS], options=["--shards=2"])
    assert_plain_result(case, run.text(), OF_EFFECTS)
    text = launch(case, "other", [SCRIPT, "clears"], options=["--shards=2"], status=2).text()
    assert "uses .grad within a microbatch, but under --shards" in text, text


@pytest.mark.soak
def test_plain_python_with_a_job_gives_the_same_result(case):
    assert_plain_result(case, plain(case, [SCRIPT, *CASES]), CASES)


@pytest.mark.soak
def test_a_lasting_slowdown_is_named_and_a_first_use_or_a_timer_is_none(case):
    healthy = ["first_use", "timer"]
    text = launch(case, "healthy", [SCRIPT, *healthy], replicas=3).text()
    assert_plain_result(case, text, healthy)
    assert "in order" not in text, text

    text = launch(case, "run", [SCRIPT, "clears"], replicas=4).text()
    assert_plain_result(case, text, ["clears"])
    assert re.search(r"dependent.py:\d+ uses .grad.* 4 times as slow", text), text
    text = launch(case, "iterator", [SCRIPT, "iterator"], replicas=2, status=2).text()
    assert "a microbatch advances `meter.numbers`" in text, text
    names = ["iterator", "smoothed", "clears"]
    run = launch(case, "accepted", [SCRIPT, *names], replicas=3, options=["--in-order"])
    assert_plain_result(case, run.text(), names)


@pytest.mark.soak
@pytest.mark.parametrize("status", [0, 1])
def test_a_refusal_ends_the_run_although_the_script_catches_it(case, status):
    (case.folder / "a.py").write_text(f"""import sys, teson
try:
    teson.join().keep(step=0)
except Exception:
    sys.exit({status})
""")
    text = launch(case, "run", ["a.py"], status=2).text()
    assert "into a dict" in text.splitlines()[-1] and "exited" not in text, text


@pytest.mark.soak
def test_the_first_step_that_appends_to_a_list_has_its_true_length(case):
    (case.folder / "a.py").write_text("""import torch, teson
job, weight, seen = teson.join(), torch.zeros((), requires_grad=True), []
optimizer = torch.optim.SGD([weight], 1)
job.keep(weight=weight, optimizer=optimizer)
def backward(x):
    seen.append(x)
    (weight * (x + 100 * (len(seen) == 2))).backward()
for step in job.steps(range(3)):
    job.accumulate(backward, [1, 2])
    optimizer.step(), optimizer.zero_grad()
print("weight", weight.item())
""")
    text = launch(case, "run", ["a.py"], replicas=2, sets=["cluster.min_replicas=2"]).text()
    assert "weight -109.0" in text, text


@pytest.mark.soak
def test_a_warning_from_a_repeated_microbatch_is_shown_once(case):
    (case.folder / "a.py").write_text("""import torch, teson
from teson.launch.runtime import process
from teson.notices import Cost, show
job, weight, seen = teson.join(), torch.zeros((), requires_grad=True), []
job.keep(weight=weight)
def backward(x):
    seen.append(x)
    if process.worker().output._in_item is None:
        show(Cost("only in a repeat"))
    (weight * x).backward()
for step in job.steps(range(2)):
    job.accumulate(backward, [2 * step, 2 * step + 1])
""")
    text = launch(case, "run", ["a.py"], replicas=2, sets=WAITING).text()
    assert text.count("teson: only in a repeat") == 1, text


@pytest.mark.slow
def test_what_a_thread_only_reads_has_the_changes_of_all_microbatches(case):
    (case.folder / "a.py").write_text("""import json, threading, time, torch, teson
job, weight = teson.join(), torch.zeros((), requires_grad=True)
job.keep(weight=weight)
class Meter:
    def __init__(self):
        self.total, self.polls, self.seen = 0, 0, []
    def update(self, x):
        self.total += x
    def watch(self):
        while True:
            self.polls += 1
            self.seen.append(json.dumps([self.total, sums, numbers]))
            assert self.polls == len(self.seen)
            time.sleep(0.001)
sums, numbers, meter = {"x": 0}, [], Meter()
(thread := threading.Thread(target=meter.watch, daemon=True)).start()
def backward(x):
    sums["x"] += x
    numbers.append(x)
    meter.update(x)
    time.sleep(0.005)
    (weight * x).backward()
for step in job.steps(range(6)):
    job.accumulate(backward, range(4 * step, 4 * step + 4))
print("RESULT", meter.total, sums, numbers, thread.is_alive())
""")
    text = launch(case, "run", ["a.py"], replicas=2, sets=WAITING).text()
    assert plain(case, ["a.py"]) in text, text


SMALL = """import json, os, threading, time, torch, teson
job, model = teson.join(), torch.nn.Linear(1, 1)
job.keep(model=model)
"""


@pytest.mark.soak
def test_a_kept_timer_is_equal_on_all_workers(case):
    (case.folder / "a.py").write_text(f"""{SMALL}
job.keep(times=(times := dict(total=0.0, each=[])))
def backward(x):
    times["total"] += time.time()
    times["each"].append(time.time())
    model(torch.ones(1)).backward()
for step in job.steps(range(6)):
    job.accumulate(backward, range(4))
print("RESULT", len(times["each"]))
""")
    kill = ["kill:replica=0,step=3"]
    text = launch(case, "run", ["a.py"], replicas=2, sets=WAITING, inject=kill).text()
    assert "RESULT 24" in text and "in order" not in text, text


@pytest.mark.soak
def test_a_change_that_looks_like_a_threads_stops_the_run_unless_it_is_kept(case):
    script = f"""{SMALL}
stats = dict(tokens=0)
def watch():
    while True:
        stats["memory"] = 1
        time.sleep(999)
threading.Thread(target=watch, daemon=True).start()
def backward(x):
    stats["tokens"] += x
    model(torch.ones(1)).backward()
for step in job.steps(range(3)):
    job.accumulate(backward, range(4))
print("RESULT", stats["tokens"])
"""
    (case.folder / "a.py").write_text(script)
    text = launch(case, "run", ["a.py"], replicas=2, sets=WAITING, status=2).text()
    assert "changes `stats['tokens']`, which a thread" in text and "job.keep()" in text, text
    (case.folder / "a.py").write_text(script.replace("def back", "job.keep(stats=stats)\ndef back"))
    assert "RESULT 18" in launch(case, "kept", ["a.py"], replicas=2, sets=WAITING).text()


@pytest.mark.soak
@pytest.mark.parametrize(
    ("change", "scale", "status"),
    [
        ("model.extra = True", "1 + model.extra", 0),
        ("model.extra = lambda: 2", "1", 0),
        ("model.extra = lambda: 2", "model.extra() if model.extra else 1", 1),
    ],
)
def test_microbatches_get_what_the_leader_has_changed_or_stop(case, change, scale, status):
    (case.folder / "a.py").write_text(f"""{SMALL}
model.extra = False
def change():
    {change}
for step in job.steps(range(4)):
    job.accumulate(lambda x: (model(torch.ones(1)) * ({scale})).backward(), range(4))
    if step == 1:
        job.once(change)
print("RESULT", model.bias.grad.item())
""")
    text = launch(case, "run", ["a.py"], replicas=2, sets=WAITING, status=status).text()
    stop = "uses `model.extra`, which only the main process has changed"
    assert (stop if status else plain(case, ["a.py"])) in text, text
