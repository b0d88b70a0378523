"""Messages, channels, mesh shapes, teson.spmd and teson.rdma. This process is the main program."""

import argparse
import asyncio
import collections
import functools
import operator
import os
import random
import threading
import weakref

import pytest
from actor_programs import raised
from probe import LONG, Probe

from teson import actor, spmd
from teson.actor import ActorError, Channel, endpoint, this_host, this_proc
from teson.actor.shape import Region

numpy = pytest.importorskip("numpy")
rdma = pytest.importorskip("teson.rdma")

pytestmark = [pytest.mark.one_process, pytest.mark.usefixtures("main_program")]


@pytest.fixture
def procs(main_program):
    mesh = this_host().spawn_procs({"n": 2})
    yield mesh
    mesh.stop().get(LONG)


def echo(value):
    probe = this_proc().spawn("probe", Probe)
    try:
        return probe.echo.call_one(value).get(LONG)
    finally:
        probe.stop().get(LONG)


def test_functions_objects_and_exceptions_keep_their_classes(procs):
    class Stale(Exception):
        def __init__(self, age, unit):
            super().__init__(f"{age} {unit} old")
            self.age = age

    def refuse(holds_lock):
        error = Stale(3, "steps")
        error.lock = holds_lock and threading.Lock()
        raise error

    probe = procs.slice(n=0).spawn("probe", Probe)
    assert probe.run.call_one(functools.partial(lambda a, b: a - b, 5), 3).get(LONG) == 2
    values = [argparse.Namespace(a=1), collections.defaultdict(list), KeyError(1), bytes(1 << 20)]
    for value in [*values, bytearray(1 << 20), "é\udc80", {"a": bytes(1 << 17), "b": 10**40}]:
        assert repr(probe.echo.call(value).get(LONG).item()) == repr(value)
    error = raised(ActorError, probe.run.call(refuse, False).get).exception
    assert (type(error), str(error), error.age) == (Stale, "3 steps old", 3)
    assert (
        repr(raised(ActorError, probe.run.call(refuse, True).get).exception)
        == "Exception('3 steps old')"
    )


def test_arrays_arrive_as_writable_copies_and_are_not_kept():
    grid = numpy.arange(1 << 18).reshape(512, 512)
    grid.flags.writeable = False
    records = grid.copy().view([("a", "i8")]).T
    arrays = [grid, grid.T, grid[:0], numpy.array([print]), records]
    for sent, copy in zip(arrays, echo(arrays)):
        assert numpy.array_equal(sent, copy) and copy.flags.writeable
    array = numpy.ones(3)
    alive = weakref.ref(array)
    echo(array)
    del array
    assert alive() is None


def test_modules_and_tensors_arrive_whole():
    torch = pytest.importorskip("torch")
    model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.Linear(3, 3))
    model[1].weight = model[0].weight
    output = model(torch.eye(3))
    tensors = [output, output.T.bfloat16(), output[:0], torch.eye(2).to_sparse()]
    copy, copies = echo((model, tensors))
    assert copy[0].weight is copy[1].weight and copy[0].weight.requires_grad
    assert torch.equal(copy(torch.eye(3)), output) and not copies[0].requires_grad
    assert all(torch.equal(a.to_dense(), b.to_dense()) for a, b in zip(tensors, copies))


def test_a_message_past_the_limit_is_refused_before_it_is_copied():
    untouched = numpy.empty(1 << 28, numpy.uint8)
    raised(TypeError, lambda: echo([untouched[:] for _ in range(257)]), "64 GiB", "RDMABuffer")


def test_a_channel_keeps_order_and_a_timeout_loses_nothing(procs):
    probes = procs.spawn("probes", Probe)
    port, receiver = Channel[int].open()
    raised(TimeoutError, lambda: receiver.recv().get(0.01))

    async def receive():
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(receiver.recv(), 0.01)
        probes.slice(n=1).run.broadcast(lambda: list(map(port.send, range(200))))
        return [await receiver.recv() for _ in range(200)]

    assert asyncio.run(receive()) == list(range(200))
    port.exception(KeyError("gone"))
    raised(KeyError, receiver.recv().get, "gone")
    actor.send(probes.run, (actor.current_actor_name,), {}, port)
    assert {receiver.recv().get(LONG) for _ in "ab"} == {"probes{'n': 0/2}", "probes{'n': 1/2}"}
    actor.send(probes.note, ("once",), {}, selection="choose")
    assert actor.Accumulator(probes.noted, [], operator.add).accumulate().get(LONG) == ["once"]


def test_another_actor_may_answer_a_call(procs):
    class Router(Probe):
        @endpoint(explicit_response_port=True)
        def split(self, port, run):  # Meshes have a method of this name too.
            run.broadcast(lambda: port.send(os.getpid()))

    routers = procs.spawn("routers", Router)
    first, second = routers.slice(n=0), routers.slice(n=1)
    assert first.split.call_one(second.run).get(LONG) == second.pid.call_one().get(LONG)


def test_a_named_actor_is_spawned_once(procs):
    def note_proc():
        shared = actor.get_or_spawn_controller("shared", Probe).get()
        shared.note.call(actor.context().actor_instance.proc).get()

    procs.spawn("probes", Probe).run.call(note_proc).get(LONG)
    noted = actor.get_or_spawn_controller("shared", Probe).get(LONG).noted.call_one().get(LONG)
    assert set(noted) == {procs.slice(n=0), procs.slice(n=1)}


def test_procs_are_bootstrapped_and_end_with_their_block():
    async def prepare():
        os.environ["GPU"] += " ready"

    def command(point):
        return actor.default_bootstrap_cmd().with_env({"GPU": str(point["n"])})

    async def main():
        procs = this_host().spawn_procs({"n": 2}, bootstrap=prepare, bootstrap_command=command)
        async with procs:
            assert await procs.initialized
            probes = procs.spawn("probes", Probe)
            assert (await probes.run.call(os.getenv, "GPU")).values() == ["0 ready", "1 ready"]
            return await probes.pid.choose()

    assert not os.path.exists(f"/proc/{asyncio.run(main())}")
    raised(ActorError, lambda: this_host().spawn_procs(bootstrap=lambda: 1 / 0), "ZeroDivision")


def test_reshaping_agrees_with_numpy():
    mesh = actor.ValueMesh(Region.whole({"hosts": 4, "gpus": 6}), list(range(24)))
    grid = numpy.arange(24).reshape(4, 3, 2)
    split = mesh.split(gpus=("dp", "tp"), tp=2).rename(hosts="pp")
    assert split.sizes == {"pp": 4, "dp": 3, "tp": 2} and split.size(["pp", "tp"]) == 8
    assert split.slice(dp=2).values() == grid[:, 2].flatten().tolist()
    assert split.slice(tp=1).flatten("all").item(all=7) == grid[..., 1].flatten()[7]
    raised(ValueError, lambda: split.slice(dp=2).flatten("all"), "uneven")
    for sizes in ({}, {"a": 4}, {"a": 0}, {"a": -2}, {"a": 2, "b": 2}, {"a": 2, "c": 3}):
        raised(ValueError, functools.partial(mesh.split, gpus=("a", "b"), **sizes))
    raised(ValueError, lambda: mesh.rename(gpus="hosts"), "repeated")


def test_a_script_for_torchrun_gets_its_variables(procs, tmp_path):
    program = tmp_path / "train.py"
    program.write_text(
        "import os, sys; os.environ['SEEN'] = sys.argv[1] + os.environ['RANK']; exit()"
    )
    procs.spawn("ranks", spmd.SPMDActor).main.call("localhost", 1, [str(program), "r"]).get(LONG)
    asyncio.run(spmd.setup_torch_elastic_env_async(procs.slice(n=1)))
    names = "SEEN", "RANK", "LOCAL_RANK", "WORLD_SIZE", "MASTER_ADDR"
    found = procs.spawn("probes", Probe).run.call(lambda: " ".join(map(os.getenv, names)))
    assert found.get(LONG).values() == ["r0 0 0 2 localhost", "r1 0 0 1 127.0.0.1"]


def test_a_buffer_is_read_and_written_while_its_actor_is_busy(procs):
    def lend(port):
        done, receiver = Channel.open()
        data = bytearray(random.Random(1).randbytes(size))
        port.send((rdma.RDMABuffer(memoryview(data)), done))
        receiver.recv().get()
        return data

    size = (7 << 20) + 3
    port, receiver = Channel.open()
    result = procs.slice(n=0).spawn("probe", Probe).run.call_one(lend, port)
    buffer, done = receiver.recv().get(LONG)
    copy = numpy.zeros(size + 1, numpy.uint8)
    buffer.read_into(copy, timeout=LONG).get()
    assert copy.tobytes() == random.Random(1).randbytes(size) + b"\0"
    raised(ValueError, lambda: buffer.read_into(copy[:5]), "5 bytes")
    raised(ValueError, lambda: buffer.write_from(copy), "bytes")
    raised(ValueError, lambda: buffer.read_into(copy[::2]), "contiguous")
    buffer.write_from(copy[1:], timeout=LONG).get()
    done.send(None)
    assert result.get(LONG) == copy[1:].tobytes()
    buffer.drop().get(LONG)
    raised(RuntimeError, buffer.read_into(copy).get, "dropped")
    raised(RuntimeError, buffer.write_from(copy[1:]).get, "dropped")


def test_a_read_that_overlaps_an_update_is_reported(capsys, monkeypatch):
    torch = pytest.importorskip("torch")
    weights, copy = (torch.nn.Parameter(torch.randn(3, 1 << 20).bfloat16()) for _ in "ab")
    buffer = rdma.RDMABuffer(weights)
    buffer.read_into(copy, timeout=LONG).get()
    assert torch.equal(copy, weights) and "mixes" not in capsys.readouterr().err
    region = rdma._region
    monkeypatch.setattr(rdma, "_region", lambda key: (weights.detach().add_(1), region(key))[1])
    buffer.read_into(copy, timeout=LONG).get()
    assert "mixes two versions" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("line", "alternative"),
    [
        ("from teson.job import exec_command", "subprocess.run"),
        ("from teson.actor import debug_controller", "teson ps"),
        ("from teson import fetch_shard", "teson.spmd"),
        ("this_proc().activate()", "teson.spmd"),
        ("endpoint(propagate='cached')", "teson.spmd"),
        ("this_host().spawn_procs(proc_bind=[{}])", "sched_setaffinity"),
    ],
    ids=["job", "debugger", "fetch_shard", "activate", "propagate", "proc_bind"],
)
def test_what_is_not_provided_names_its_alternative(line, alternative):
    raised(Exception, lambda: exec(line), "does not provide", alternative)


def test_a_buffer_refuses_another_floating_point_type():
    buffer = rdma.RDMABuffer(numpy.ones(4, "float16"))
    raised(TypeError, lambda: buffer.read_into(numpy.zeros(4, "float32")), "float16, not float32")
    raised(TypeError, lambda: buffer.write_from(numpy.zeros(1)), "float16, not float64")
    raw = numpy.zeros(8, "uint8")
    buffer.read_into(raw).get(LONG)
    assert raw.view("float16").tolist() == [1] * 4


def test_a_channel_that_is_never_empty_lets_other_tasks_run():
    async def consume():
        port, receiver = Channel.open()
        other = asyncio.create_task(asyncio.sleep(0))
        for value in range(10):
            port.send(value)
            assert await receiver.recv() == value
        assert other.done()

    asyncio.run(consume())
