"""Gradients travel in buckets, and each parameter still gets what autograd alone would give it."""

import pytest
from launching import SCRIPTS, launch, plain

pytestmark = [pytest.mark.soak, pytest.mark.forks("torch")]

# Small integers make every sum exact, in any order and dtype.
MIXED = """
import random, torch, teson
choice = random.Random(0)
def make():
    shape = choice.choice([(), (0,), (5,), *[(16,), (8, 4), (256, 256)] * 4, (600, 512)])
    values = torch.zeros(shape, dtype=choice.choice([torch.float32, torch.bfloat16]))
    return torch.nn.Parameter(values.t() if choice.random() < 0.3 else values)
job, model = teson.join(), torch.nn.ParameterList(make() for _ in range(60))
job.keep(model=model)
def backward(weights, seed):
    torch.manual_seed(seed)
    used = random.Random(seed).sample(list(weights), len(weights) - 30 * (step % 4 == 3))
    sum((each * torch.randint(-4, 5, each.shape)).sum() for each in used).backward()
for step in job.steps(range(9)):
    if step % 3 != 2:
        model.zero_grad()
    if step % 3 == 1:
        model[choice.randrange(60)].requires_grad_(False)
        model[choice.randrange(60)] = make()
        model.append(make())
    twins = [each.detach().requires_grad_(each.requires_grad) for each in model]
    for twin, each in zip(twins, model):
        twin.grad = None if each.grad is None else each.grad.clone()
    seeds = range(4 * step, 4 * step + 4)
    for seed in seeds:
        backward(twins, seed)
    job.accumulate(lambda seed: backward(model, seed), seeds)
    for twin, each in zip(twins, model):
        torch.testing.assert_close(each.grad, twin.grad, rtol=0, atol=0, check_stride=True)
        assert each.grad is None or each.grad.untyped_storage().nbytes() == each.nbytes
print("compared up to step", step)
"""
COMPARED = """
import collections, torch
from teson.launch.state.comparison import ComparedState
from teson.launch.state.model_index import ModelIndex
def digests(state):
    by_step = [ComparedState({"state": state}, ModelIndex({}), step) for step in range(8)]
    return [each.outlines | each.tensor_digests(all_tensors=False) for each in by_step]
sizes = [1] * 16 + [3] * 16 + [8] * 16 + [20000]
state = {index: {"sum": torch.randn(size), "count": 3} for index, size in enumerate(sizes)}
before = digests(state)
for entry in state.values():
    for byte in (0, -1):
        entry["sum"].view(torch.uint8)[byte] ^= 128
        assert digests(state) != before
        entry["sum"].view(torch.uint8)[byte] ^= 128
# A restart may load the same values into other classes.
state[40] = collections.UserDict(sum=torch.nn.Parameter(state[40]["sum"]), count=3)
assert digests(collections.OrderedDict(state)) == before
assert digests(state | {32: state[40], 40: state[32]}) != before
assert digests(state | {2: {"sum": 3, "count": state[2]["sum"]}}) != before
assert digests(state | {2: state[2] | {"count": 4}}) != before

# Checksums are stored, so they follow their definition however tensors are batched.
from teson.launch.tensor.elements import checksums
tensors = [torch.ones(4, 2)[:1, 1], torch.randn(9)[1:], torch.randn(3, 4).t(), torch.randn(4, 3)]
for dtype in (torch.float16, torch.float8_e4m3fn, torch.bool, torch.complex64):
    tensors += [torch.randn(size).to(dtype) for size in ((), (), 0, 3, 3, 13, 13, 16, 16, 70001)]
tensors += [torch.stack([each, each], -1)[..., 0] for each in tensors]  # with gaps
for threads in (1, 2):
    torch.set_num_threads(threads)
    with torch.autocast("cpu"):
        sums = checksums(tensors)
    for tensor, found in zip(tensors, sums, strict=True):
        assert -(2**63) <= found < 2**63
        copy = tensor.flatten().clone(memory_format=torch.contiguous_format)
        raw = bytes(copy.view(torch.uint8).tolist())
        words = [int.from_bytes(raw[at : at + 8], "little") for at in range(0, len(raw) - 7, 8)]
        assert (sum(words) + sum(raw[8 * len(words) :]) - found) % 2**64 == 0

# So are hashes. Their keys are the outputs of SplitMix64 for the seed 0.
from teson.launch.tensor.elements import hashes
def split_mix():
    state = 0
    while True:
        state = z = (state + 0x9E3779B97F4A7C15) % 2**64
        z = (z ^ z >> 30) * 0xBF58476D1CE4E5B9 % 2**64
        z = (z ^ z >> 27) * 0x94D049BB133111EB % 2**64
        yield z ^ z >> 31
keys = [key | 1 for key, _ in zip(split_mix(), range(2**16 + 3))]
assert keys[:2] == [0xE220A8397B1DCDAF, 0x6E789E6AA1B965F5]
for tensor, found in zip(tensors, hashes(tensors), strict=True):
    copy = tensor.flatten().clone(memory_format=torch.contiguous_format)
    raw = bytes(copy.view(torch.uint8).tolist()) + bytes(-copy.nbytes % 4)
    words = enumerate(memoryview(raw).cast("i"))
    total = sum(word * keys[at % 2**16] * keys[2**16 + at // 2**16] for at, word in words)
    assert (total - found) % 2**64 == 0
assert len(set(hashes(torch.eye(512).roll(shift, 0) for shift in range(9)))) == 9
"""
CLIPPED = """
import torch, teson
job, model = teson.join(), torch.nn.Linear(1024, 512, bias=False)
job.keep(model=model)
def backward(scale):
    (model.weight * scale).sum().backward()
    if model.weight.grad.max() > 2:
        model.weight.grad.data.clamp_(max=2)
for step in job.steps(range(5)):
    job.accumulate(backward, [step, step])
print("sum", model.weight.grad.unique().item())
"""
GROWING = """import torch, transformers, tiny_trainer
tiny_trainer.Net.main_input_name = "x"
tiny_trainer.Net.num_parameters = lambda self, **_: sum(map(torch.numel, self.parameters()))
class Grow(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, model, **_):
        if state.global_step == 3:
            model.append(torch.nn.Linear(8, 8).requires_grad_(False))
trainer = tiny_trainer.make([Grow()], gradient_accumulation_steps=2, save_strategy="no")
print("operations:", trainer.train().metrics["total_flos"])
"""
SUBCLASS = """import transformers, tiny_trainer
class Subclass(transformers.Trainer):
    def training_step(self, model, *others):
        {}
        return super().training_step(model, *others)
transformers.Trainer = Subclass
tiny_trainer.make(gradient_accumulation_steps=2, max_steps=4).train()
"""


@pytest.mark.parametrize("lanes", [2, 4])
def test_parameters_of_all_kinds_that_come_and_go(case, lanes):
    (case.folder / "a.py").write_text(MIXED)
    run = launch(case, "run", ["a.py"], replicas=2, sets=[f"batch.lanes={lanes}"])
    assert "compared up to step 8" in run.text(), run.text()


def test_a_microbatch_may_change_its_gradient_through_data(case):
    (case.folder / "a.py").write_text(CLIPPED)
    text = launch(case, "run", ["a.py"], replicas=2).text()
    assert "sum 2.0" in text, text


def test_a_step_function_that_clears_its_gradients_keeps_them_through_a_restart(case):
    (case.folder / "a.py").write_text("""
import torch, teson
job, weight = teson.join(), torch.nn.Parameter(torch.ones(()))
job.keep(weight=weight)
def backward(step):
    if step % 3 == 0:
        weight.grad = None
    (weight * step).backward()
for step in job.steps(range(9)):
    job.accumulate(backward, [step] * (1 if step else 2))
print("sum", weight.grad.item())
""")
    sets = ["cluster.min_replicas=2", "cluster.audit_cost=0.5"]
    run = launch(case, "run", ["a.py"], replicas=2, sets=sets, inject=["kill:replica=0,step=4"])
    assert f"sum {6.0 + 7 + 8}" in run.text() and len(run.summary()["failures"]) == 1, run.text()
    text = launch(case, "shards", ["a.py"], options=["--shards=2"], status=2).text()
    assert "a.py:7 uses .grad within a microbatch, but under --shards" in text, text


def test_eight_steps_compare_every_bit_of_the_state(case):
    (case.folder / "a.py").write_text(COMPARED)
    plain(case, ["a.py"])


def test_the_quick_checks_miss_no_change(case):
    plain(case, [SCRIPTS / "quick_checks.py"])


@pytest.mark.forks("transformers")
def test_a_trainers_count_of_operations_follows_a_growing_model(case):
    (case.folder / "a.py").write_text(GROWING)
    (case.folder / "tiny_trainer.py").symlink_to(SCRIPTS / "tiny_trainer.py")
    text = launch(case, "run", ["a.py"], replicas=2).text()
    # A step has 64 inputs, and a layer 72 parameters.
    assert f"operations: {6.0 * 64 * 72 * (3 * 2 + 5 * 3)}" in text, text


@pytest.mark.forks("transformers")
@pytest.mark.parametrize(
    ("line", "layout", "is_named"),
    [
        pytest.param("model.zero_grad()", "--replicas=2", True, id="clears"),
        pytest.param("print(model[0].bias.grad)", "--replicas=2", True, id="reads"),
        pytest.param("model.float()", "--replicas=2", False, id="converts"),
    ],
)
def test_a_training_step_that_uses_grad_is_named(case, line, layout, is_named):
    (case.folder / "a.py").write_text(SUBCLASS.format(line))
    (case.folder / "tiny_trainer.py").symlink_to(SCRIPTS / "tiny_trainer.py")
    text = launch(case, "run", ["a.py"], replicas=None, options=[layout]).text()
    assert text.count("a.py:4 uses .grad in a microbatch") == is_named, text
