"""How a loop reads its iterable, a step's metrics, and the patch of Linear. No worker runs here."""

import functools
import importlib
import math
import operator
import random
import sys
import types
import weakref

import pytest
from interpreter import PACKAGE

pytestmark = [pytest.mark.slow, pytest.mark.one_process]


@pytest.fixture
def torch():
    return pytest.importorskip("torch")


@pytest.fixture
def launch_module(monkeypatch, torch):
    monkeypatch.syspath_prepend(PACKAGE)
    return lambda name: importlib.import_module(f"teson.launch.{name}")


@pytest.fixture
def runner(launch_module):
    return launch_module("step.runner").StepRunner(launch_module("step.rounds").Workers())


@pytest.fixture
def loop_from(launch_module, runner):
    """Returns a function that runs a loop from the iteration `first` on, as a restart does."""
    position = runner.script.position
    frame = launch_module("step.position").LoopFrame
    scope = launch_module("step.loop_scope").LoopScope("the test", None)

    def arrive(_value):
        position.target = None

    def loop(iterable, first):
        entry = launch_module("runtime.randomness").get_state(), {}
        position.target = [frame(), frame(loop=1, index=first, entry=entry)]
        for value in position.loop(iterable, scope, arrive):
            yield position.frames[-1].index, value

    return loop


@pytest.mark.parametrize("kind", [list, tuple, iter])
def test_a_restart_enters_a_loop_at_its_index_and_none_is_a_value(loop_from, kind):
    values = kind(["a", "b", None, 0, "e"])
    assert list(loop_from(values, 2)) == [(2, None), (3, 0), (4, "e")]


def test_the_body_does_not_shift_the_random_numbers_of_the_iterable(loop_from):
    random.seed(0)
    found = []
    for _, value in loop_from((random.random() for _ in range(3)), 1):
        found.append(round(value, 4))
        random.random()
    assert found == [0.758, 0.4206]  # Python draws 0.8444, 0.758 and 0.4206 from this seed.


def test_an_enumerated_iterator_with_a_length_has_a_known_last_step(loop_from, runner, torch):
    loop = loop_from(enumerate(torch.utils.data.DataLoader(range(10), batch_size=2)), 1)
    assert [runner.script.position.iterations_left() for _ in loop] == [3, 2, 1, 0]


@pytest.mark.parametrize("kind", [list, tuple, lambda values: values])
def test_an_enumerated_sequence_has_a_known_last_step(loop_from, runner, kind):
    loop = loop_from(enumerate(kind(range(5))), 1)
    assert [runner.script.position.iterations_left() for _ in loop] == [3, 2, 1, 0]


def test_a_step_without_experts_reports_no_routing(launch_module, runner, torch, monkeypatch):
    step = launch_module("step.training_step").TrainingStep
    take_gradient = step.take_gradient
    found = []

    def take_and_note(*arguments):
        found.append(take_gradient(*arguments))
        return found[-1]

    monkeypatch.setattr(step, "take_gradient", take_and_note)
    weight = torch.ones(2, device=runner.workers.device, requires_grad=True)
    runner.keep({"weight": weight})

    def compute(number):
        loss = (3 + number) * weight[number]
        loss.backward()
        return loss.item()

    runner.step(compute, [{"input_ids": torch.zeros(6)}] * 2, overlap=True, steps_left=0)
    (metrics,) = found
    assert (metrics.loss, metrics.gradient_norm, metrics.tokens) == (7, 5, 12)
    assert math.isnan(metrics.learning_rate)
    assert (metrics.routing, metrics.experts, metrics.layers) == (None, None, 0)


@pytest.fixture
def item(launch_module):
    """Returns a context that surrounds an item without sharded weights."""
    return launch_module("tensor.plain_weights").plain_weights(prefetcher=None)


def doubling(_layer, x):
    return 2 * x


def test_only_the_first_item_changes_a_class(torch, launch_module):
    """CPython stops caching the attributes of a class that has changed 1,000 times."""
    weights, uses = launch_module("tensor.plain_weights"), launch_module("tensor.gradient_use")
    classes = torch.nn.Linear, torch.nn.Parameter, weights.ShardedTensor
    layer, x, states = torch.nn.Linear(2, 1), torch.ones(2), []
    expected = layer(x)
    for _ in range(2):
        with weights.plain_weights(prefetcher=None), uses.observing_gradients(print):
            states.append([dict(vars(each)) for each in classes])
        states.append([dict(vars(each)) for each in classes])
    assert all(each == states[0] for each in states)
    assert torch.equal(torch.export.export(layer, (x,)).module()(x), expected)


def test_a_forward_that_the_script_has_set_before_an_item_stays(torch, item, monkeypatch):
    monkeypatch.setattr(torch.nn.Linear, "forward", doubling)
    with item:
        assert torch.nn.Linear.forward is doubling
    assert torch.nn.Linear.forward is doubling


def test_a_forward_that_the_script_sets_within_an_item_stays(torch, item, monkeypatch):
    monkeypatch.setattr(torch.nn.Linear, "forward", torch.nn.Linear.forward)  # to restore it
    with item:
        torch.nn.Linear.forward = doubling
    assert torch.nn.Linear.forward is doubling


def test_results_that_are_decoded_together_equal_what_was_sent(launch_module, torch, monkeypatch):
    values = launch_module("state.values")

    def result(number):
        tensors = [torch.tensor(number / 3), torch.full((2, 3), number, dtype=torch.bfloat16)]
        numbers = {"count": -number << 40, number: (-0.0, number / 7), "same": {True, None}}
        return tensors, numbers, [], b"text"

    alike = list(map(result, range(9)))
    # The results of each group have one length.
    others = [["abcde"[n], n] for n in range(5)] + [(n % 2 == 0, 1.0, None) for n in range(5)]
    others += [{"a": n if n % 2 else float(n), "b": 0} for n in range(5)]
    others += [[torch.zeros(0), range(n)] for n in range(5)]
    sent = [*alike[:4], *others, *alike[4:]]
    results = [values.ValueWriter(each, "a value").to_bytes() for each in sent]
    alone = []
    decode = values.from_bytes
    monkeypatch.setattr(values, "from_bytes", lambda *given: alone.append(0) or decode(*given))
    found = values.all_from_bytes(results, torch.device("cpu"))
    assert repr(found) == repr(sent) and len(alone) == len(others)

    found[0][0][0].add_(1)
    found[0][2].append(1)
    assert repr(found[1]) == repr(sent[1]) and found[1][0][0].untyped_storage().nbytes() == 4


@pytest.mark.parametrize(
    ("size", "uses_by_segment"),
    [(600, [3] * 6), (1100, [6] * 3), (250, [2, 1] * 6), (2100, [])],
    ids=["one layer", "two layers", "half a layer", "too few layers"],
)
def test_a_graph_is_cut_alike_in_each_layer(launch_module, torch, size, uses_by_segment):
    class Layer(torch.nn.Module):  # It has 520 parameters.
        def __init__(self):
            super().__init__()
            self.scale = torch.nn.Parameter(torch.ones(8))
            self.up = torch.nn.Linear(8, 32, bias=False)
            self.down = torch.nn.Linear(32, 8, bias=False)

        def forward(self, x):
            normed = self.scale * (x * x.square().mean().rsqrt())
            return x + self.down(self.up(normed).relu())

    graphs = []
    layers = [Layer() for _ in range(6)]
    model = torch.nn.Sequential(torch.nn.Linear(2, 8), *layers, torch.nn.Linear(8, 2))
    torch._dynamo.reset()
    torch.compile(model, backend=lambda graph, _: graphs.append(graph) or graph)(torch.ones(2))
    segments = launch_module("tensor.segments")
    nodes = list(graphs[0].graph.nodes)
    uses = [each for each in nodes if segments.parameter_shapes(each.all_input_nodes)]
    cuts = segments.cuts_by_layer(graphs[0].graph, size)
    places = list(map(uses.index, cuts))
    assert [end - begin for begin, end in zip(places, places[1:])] == uses_by_segment
    # Only the residual stream crosses a cut between layers.
    assert {cuts[use].target for use in cuts if use.target is operator.mul} <= {"square"}


@pytest.fixture
def compile_reusing(launch_module, torch, monkeypatch):
    """Compiles in segments of 64 parameters, and notes what is compiled and what is run."""
    from torch._dynamo.backends import distributed

    events = []
    copy = distributed.deepcopy_to_fake_tensor

    def compile_segment(graph, examples):
        events.append("compiled")
        return torch._dynamo.lookup_backend("aot_eager")(graph, examples)

    def copy_segment(graph, mode):
        events.append("run")
        return copy(graph, mode)

    def backend(graph, examples):
        reusing = launch_module("integrations.equal_segments").ReusingBackend(compile_segment)
        deferred = functools.partial(reusing.defer_copy, copy_segment)
        monkeypatch.setattr(distributed, "deepcopy_to_fake_tensor", deferred)
        return distributed.DDPOptimizer(64 * 4, reusing, 64 * 4).compile_fn(graph, examples)

    torch._dynamo.reset()
    return functools.partial(torch.compile, backend=backend, dynamic=True), events


@pytest.mark.parametrize(
    ("kind", "runs"), [("stream", 0), ("side result", 0), ("view", 3), ("shared memory", 3)]
)
def test_a_reused_segment_is_run_only_if_copies_will_not_do(compile_reusing, torch, kind, runs):
    def forward(x, weights):
        kept = []
        for weight in weights:
            y = (x @ weight).sin()
            if kind == "side result":
                kept.append(y.square())
            elif kind == "view":
                kept.append(x.t())
            elif kind == "shared memory":
                kept.append(y.t())
            x = y
        x = x @ weights[0]
        return x.sum() + sum(number * each.cos().sum() for number, each in enumerate(kept, 1))

    compile_function, events = compile_reusing
    weights = [torch.nn.Parameter(torch.randn(8, 8)) for _ in range(4)]
    compiled = compile_function(forward)
    for rows in (3, 5):
        x = torch.randn(rows, 8, requires_grad=True)
        found = torch.autograd.grad(compiled(x, weights), weights)
        torch.testing.assert_close(found, torch.autograd.grad(forward(x, weights), weights))
    assert (events.count("compiled"), events.count("run")) == (2, runs)


def test_a_graph_of_one_segment_keeps_no_result(compile_reusing, torch):
    compiled = compile_reusing[0](lambda x: x.sin())
    result = weakref.ref(compiled(torch.ones(3)))
    assert result() is None


def test_calls_at_any_depth_map_no_memory(launch_module, monkeypatch, tmp_path, capsys):
    script = tmp_path / "deep.py"
    script.write_text(
        "import resource\n"
        "def descend(depth):\n"
        "    for _ in range(1000):\n"
        "        (lambda a, b, c, d, e, f, g, h, i, j: None)(*range(10))\n"
        "    return depth and descend(depth - 1)\n"
        "before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt\n"
        "descend(500)\n"
        "print(resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before)\n"
    )
    monkeypatch.setattr(sys, "argv", [])
    launch_module("command").run_on_large_stack([str(script)])
    # Under plain Python 3.11, each of the 1,000 calls at a chunk's end has a page fault.
    assert int(capsys.readouterr().out) < 500


@pytest.mark.parametrize(("gigabytes", "expected"), [(80, []), (24, [1, 100_000_001])])
def test_only_a_job_that_nearly_fills_its_gpu_shrinks_its_windows(
    launch_module, torch, monkeypatch, gigabytes, expected
):
    """The state takes 16 GB a worker, and each element of a window 16 bytes."""
    budgets, limits = launch_module("step.window_budget"), []
    monkeypatch.setattr(budgets.gpu_memory, "capacity", lambda _: gigabytes * 10**9)
    peaks = []
    monkeypatch.setattr(budgets, "_peak_bytes", lambda _: peaks[-1])
    workers = launch_module("step.rounds").Workers()
    workers.device, workers.shards = torch.device("cuda"), 8
    sharding = types.SimpleNamespace(usual_window=125e6, steps=0, limit_windows=limits.append)
    budget = budgets.WindowBudget(workers, sharding, given=None)
    weights = [torch.empty(8 * 10**9, device="meta", requires_grad=True)]
    for steps in range(4):
        sharding.steps = steps
        budget.before_step(weights)
        peaks.append(20 * 10**9)  # 90 % leaves 1.6 GB.
        budget.note_peak()
        peaks.append(16 * 10**9)  # The script resets the statistics.
    assert limits == expected
