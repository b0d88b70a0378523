"""The job of one process. It has all checks that need no other worker, since torch loads slowly."""

import collections
import contextlib
import copy
import io
import json
import multiprocessing
import os
import pathlib
import random
import runpy
import sys
import types
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from unittest import mock

import numpy
import torch

import teson
from teson.common import file_events
from teson.launch import Refusal, compat, current
from teson.launch.integrations.files import write_atomically
from teson.launch.runtime import settings
from teson.launch.runtime.journals import first_blocks
from teson.launch.state.census import Census
from teson.launch.state.isolation import ItemIsolation, no_changes
from teson.launch.state.model_index import ModelIndex
from teson.launch.state.packing import Unpacker
from teson.launch.state.values import ValueWriter, from_bytes

CPU = torch.device("cpu")


def run_loop(*options):
    current.runner.cache_clear()
    sys.argv[1:] = ["out.json", *options]
    variables = runpy.run_path(str(pathlib.Path(__file__).with_name("loop.py")))
    return json.loads(pathlib.Path("out.json").read_text()), variables["model"].state_dict()


def refusal_of(function, *arguments, kind=Refusal):
    try:
        function(*arguments)
    except kind as error:
        return str(error)
    raise AssertionError(f"{arguments} was not refused")


def the_loop_is_that_of_plain_pytorch():
    with contextlib.redirect_stderr(io.StringIO()) as warnings:
        (found, weights), (expected, plain_weights) = run_loop(), run_loop("plain")
    assert "teson:" not in warnings.getvalue(), warnings.getvalue()
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)
    torch.testing.assert_close(weights, plain_weights, rtol=0, atol=1e-4)
    # Without batch norm, Muon's bf16 iteration is all that amplifies rounding.
    found, expected = (run_loop("muon", "no_norm", *more)[0] for more in ((), ("plain",)))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-3)


def generators_that_the_script_neither_seeds_nor_uses_change_nothing():
    first = run_loop("dropout")[0]
    numpy.random.seed(None)
    assert run_loop("dropout")[0] == first


def mistakes_are_named():
    message = refusal_of(run_loop, "no_data")
    assert "the value of job.accumulate() at loop.py:" in message, message
    assert "(object) is not data" in message, message
    current.runner.cache_clear()
    job = teson.join()
    assert "into a dict" in refusal_of(lambda: job.keep(step=0))
    assert "outside any" in refusal_of(job.accumulate, print, [1])
    for _ in job.steps([1]):
        assert "job.keep(model=model)" in refusal_of(job.accumulate, print, [1])
    os.environ.update(WORLD_SIZE="2", LOCAL_RANK="0")
    assert "teson launch" in refusal_of(teson.train, "job.toml", kind=ValueError)


def gradients_and_statistics_are_those_of_a_plain_loop():
    current.runner.cache_clear()
    job, layers = teson.join(), torch.nn
    model = layers.ModuleList(
        [layers.Embedding(9, 3, sparse=True), layers.BatchNorm1d(3, momentum=None)]
    )
    model += [layers.BatchNorm1d(3), layers.Linear(3, 3)]
    twin = copy.deepcopy(model)
    job.keep(model=model)

    def train(of, ids):
        for _ in range(2):
            of[2](of[1](of[0](ids)) + of[0](ids)).exp().sum().backward()

    batches = list(torch.randint(9, (5, 6)))
    for _ in job.steps(range(2)):  # without zero_grad
        job.accumulate(lambda ids: train(model, ids), batches)
        for ids in batches:
            train(twin, ids)
    torch.testing.assert_close(model.state_dict(), twin.state_dict())
    for found, expected in zip(model[:3].parameters(), twin.parameters()):
        torch.testing.assert_close(found.grad, expected.grad.to_dense(), rtol=1e-4, atol=1e-4)
    assert model[3].weight.grad is None


def statistics_of_any_norm_are_merged_as_in_a_plain_loop():
    """Items skip some layers, one layer is frozen, and one has another dtype."""
    layers = torch.nn
    norms = [layers.BatchNorm1d(2), layers.BatchNorm1d(2, momentum=None), layers.BatchNorm1d(2)]
    norms += [layers.InstanceNorm1d(2, track_running_stats=True), layers.BatchNorm1d(2).double()]
    model = layers.ModuleList([*norms, layers.BatchNorm1d(2).eval()])
    model[5].running_var[0] = torch.inf
    twin = copy.deepcopy(model)
    isolation = ItemIsolation(ModelIndex({"model": model}), "a call", may_write=False)

    def run(of, number, values):
        for index, norm in enumerate(of):
            for _ in range((number + index) % 3):
                norm(values.to(norm.running_mean.dtype))

    reports = []
    for number, values in enumerate(torch.randn(4, 3, 2, 5)):
        with isolation.item() as changes:
            run(model, number, values)
        reports.append(changes)
        run(twin, number, values)
    assert not model[0].running_mean.any()
    isolation.merge(reports)
    torch.testing.assert_close(model.state_dict(), twin.state_dict())

    # Stored results have each changed layer's buffers, by the layer's index.
    twin[2](torch.randn(3, 2, 5))
    isolation.merge([no_changes() | {"statistics": {2: dict(twin[2].named_buffers())}}])
    torch.testing.assert_close(model.state_dict(), twin.state_dict())

    tied = layers.Sequential(layers.BatchNorm1d(2), layers.BatchNorm1d(2))
    tied[1].running_mean = tied[0].running_mean
    with ItemIsolation(ModelIndex({"model": tied}), "a call", may_write=False).item() as changes:
        tied(torch.randn(3, 2))
    assert "written" in changes  # so the items are computed in order


def microbatches_may_use_their_gradients():
    def trained(job, accumulate, count, before, after):
        torch.manual_seed(0)
        model, scale = torch.nn.Linear(4, 4), torch.ones((), requires_grad=True)
        weights = [*model.parameters(), scale]
        optimizer = torch.optim.SGD(weights, 0.05)
        job.keep(model=model, scale=scale, optimizer=optimizer)
        names = dict(torch=torch, model=model, weights=weights, optimizer=optimizer)

        def train(batch):
            exec(before, names)
            (scale * model(batch) - batch.sin()).square().mean().backward()
            exec(after, names)

        for names["step"], batch in job.steps(enumerate(torch.randn(9, 8, 4))):
            accumulate(train, batch.chunk(count))
            optimizer.step()
        return weights

    plain = types.SimpleNamespace(keep=dict, steps=iter)
    for lines in [
        ("optimizer.zero_grad()", ""),
        ("model.zero_grad(set_to_none=False)", ""),
        ("for each in weights: each.grad = None", ""),
        ("if step % 4 == 3: optimizer.zero_grad()", ""),
        ("for each in weights if step else (): each.grad.data *= 0.5", ""),
        ("", "for each in weights: each.grad /= 2"),
        ("", "torch.nn.utils.clip_grad_norm_(weights, 0.1)"),
        ("optimizer.zero_grad()", "torch.nn.utils.clip_grad_value_(weights, 0.1)"),
    ]:
        for count in (1, 4):
            current.runner.cache_clear()
            expected = trained(plain, lambda f, items: list(map(f, items)), count, *lines)
            found = trained(teson.join(), teson.join().accumulate, count, *lines)
            torch.testing.assert_close(found, expected, msg=f"{count} {lines}")


def sparse_adam_and_spectral_norm_are_those_of_a_plain_loop():
    def trained(job, accumulate):
        torch.manual_seed(0)
        table = torch.nn.Embedding(9, 3, sparse=True)
        layer = torch.nn.utils.parametrizations.spectral_norm(torch.nn.Linear(3, 3))
        model = torch.nn.Sequential(table, layer)
        optimizers = (
            torch.optim.SparseAdam([table.weight], 0.1),
            torch.optim.SGD(layer.parameters(), 0.1),
        )
        job.keep(model=model, optimizers=optimizers)
        for ids in job.steps(list(torch.randint(9, (6, 4)))):
            # The first row is looked up, but has a gradient of zero.
            accumulate(lambda ids: model(ids)[1:].square().sum().backward(), [ids])
            for optimizer in optimizers:
                optimizer.step(), optimizer.zero_grad()
        return model.state_dict()

    current.runner.cache_clear()
    expected = trained(types.SimpleNamespace(keep=dict, steps=iter), lambda f, items: f(*items))
    torch.testing.assert_close(trained(teson.join(), teson.join().accumulate), expected)


def every_epoch_has_its_own_shuffle_whatever_the_body_draws():
    current.runner.cache_clear()
    job, loader = teson.join(), torch.utils.data.DataLoader(range(20), batch_size=20, shuffle=True)
    orders = set()
    for _ in job.steps(range(4)):
        for batch in job.steps(loader):
            orders.add(tuple(batch.tolist()))
            numpy.random.beta(1, 1)
            break
    assert len(orders) == 4
    for data in job.steps(torch.randn(3) for _ in range(3)):
        assert not torch.equal(data, torch.randn(3))
    assert "enumerate(loader)" in refusal_of(lambda: list(enumerate(job.steps(loader))))


def what_an_item_does_to_a_module_stays():
    current.runner.cache_clear()
    job, model = teson.join(), torch.nn.Linear(1, 1)
    model.register_buffer("table", torch.zeros(1), persistent=False)
    model.length = 1
    job.keep(model=model)

    def grow(length):
        seen, model.table, model.length = model.length, torch.zeros(length), length
        return seen

    assert job.map(grow, [5, 3]) == [1, 5] and len(model.table) == model.length == 3
    job.once(lambda: setattr(model, "length", 7))
    assert model.length == 7


def a_library_that_lacks_a_declared_name_is_refused():
    parametrize = torch.nn.utils.parametrize
    with mock.patch.dict(vars(parametrize)):
        del parametrize._maybe_set
        message = refusal_of(compat.TORCH.check)
    assert f"torch {torch.__version__}" in message and "no _maybe_set; use torch 2." in message


def saving_replaces_only_the_files_of_a_model():
    folder = pathlib.Path("saved")
    folder.mkdir()
    kept = ["model.fp16.safetensors", "model_best.safetensors"]
    for name in ("model-00001-of-00002.safetensors", "model.safetensors.index.json", *kept):
        (folder / name).touch()
    write_atomically(folder, lambda to: pathlib.Path(to, "model.safetensors").touch())
    assert sorted(os.listdir(folder)) == sorted(["model.safetensors", *kept])


def values_come_back_as_they_were_and_damage_is_an_error():
    value = {
        (1, "key"): [None, 2**80, -0.5, b"\0", "é", {3}],
        "tensors": (torch.arange(6).view(2, 3).T, torch.tensor(1.5).bfloat16(), torch.empty(0, 2)),
        "others": [numpy.arange(3.0), collections.deque([1], 4), collections.Counter("aab")],
    }
    data = ValueWriter(value, "it").to_bytes()
    assert repr(from_bytes(data, CPU)) == repr(value)
    choice = random.Random(54)
    for _ in range(3000):
        damaged = bytearray(data[: choice.choice([len(data), choice.randrange(len(data))])])
        for _ in range(choice.randrange(3) if damaged else 0):
            damaged[choice.randrange(len(damaged))] = choice.randrange(256)
        try:
            from_bytes(bytes(damaged), CPU)
        except ValueError:
            continue
        assert len(damaged) > len(data) - 50


def secrets_are_neither_settings_nor_state():
    job = {
        "secrets": {"hf": "FAKE"},
        "api_keys": ["FAKE"],
        "judges": [{"api_key": "FAKE", "top_k": 3}],
        "headers": {"Authorization": "FAKE"},
        "uri": "https://user:FAKE@host/a?sig=FAKE",
        "words": ["--api-key", "FAKE", "HF_TOKEN=FAKE"],
        "max_tokens": 5,
        "eos_token": "</s>",
    }
    assert dict(settings._flattened("", job)) == {
        "judges": "[{'top_k': 3}]",
        "uri": "https://***@host/a?***",
        "words": "['--api-key', '***', 'HF_TOKEN=***']",
        "max_tokens": "5",
        "eos_token": "</s>",
    }
    census = Census(lambda: {"environment": os.environ})
    census.update()
    with mock.patch.dict(os.environ, FAKE_TOKEN="FAKE"):
        assert not census.update()


def only_known_classes_of_data_are_unpacked():
    reached = [json.JSONDecoder, ThreadPoolExecutor, contextlib.ContextDecorator]
    census = Census(lambda: {"classes": reached})
    census.update()
    built = []
    for cls in (*reached, json.JSONEncoder):
        for head in (("class", None, cls.__module__, cls.__name__), ("path", None, ("classes", 2))):
            packed = "instance", None, head, ("table", None, "dict", [])
            with contextlib.suppress(KeyError):
                built.append(type(Unpacker(census).entry(census.find(()), packed)))
    assert built == [json.JSONDecoder], built


def a_first_blocks_journal_bears_threads_and_ends_for_forks():
    file_events.listen(lambda event: first_blocks.note(lambda _: False, event))
    root = pathlib.Path("undo").absolute()
    files = [pathlib.Path(f"old{number}") for number in range(300)]
    for file in files:
        file.touch()
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as forks:
        with first_blocks.recording(root, "block"), ThreadPoolExecutor(8) as threads:
            forks.submit(os.mkdir, "early").result()
            assert "early" in (root / "first.block/list").read_text()
            list(threads.map(os.remove, files))
        forks.submit(os.mkdir, "late").result()
    assert not (root / "first.block").exists()


secrets_are_neither_settings_nor_state()
only_known_classes_of_data_are_unpacked()
a_first_blocks_journal_bears_threads_and_ends_for_forks()
the_loop_is_that_of_plain_pytorch()
generators_that_the_script_neither_seeds_nor_uses_change_nothing()
mistakes_are_named()
gradients_and_statistics_are_those_of_a_plain_loop()
statistics_of_any_norm_are_merged_as_in_a_plain_loop()
microbatches_may_use_their_gradients()
sparse_adam_and_spectral_norm_are_those_of_a_plain_loop()
every_epoch_has_its_own_shuffle_whatever_the_body_draws()
what_an_item_does_to_a_module_stays()
a_library_that_lacks_a_declared_name_is_refused()
saving_replaces_only_the_files_of_a_model()
values_come_back_as_they_were_and_damage_is_an_error()
