"""Which code and which globals the actors of a script get."""

import os
import subprocess
import sys
import textwrap

import pytest
from actor_programs import finish, script, start

import teson

pytestmark = pytest.mark.slow

GUARDS = {"guarded": '__name__ == "__main__"', "unguarded": "True"}


def run(case, body):
    return finish(case, start(case, script(case, body)), seconds=600)


@pytest.mark.parametrize("guard", GUARDS)
def test_actors_see_the_programs_settings_and_its_first_code(case, guard):
    (case.folder / "helper.py").write_text("DRAFT = 'first'")
    body = """
        import dataclasses, pathlib, uuid, helper
        RUN = uuid.uuid4().hex
        SETTINGS = {"temperature": 1.0}
        NESTED = [SETTINGS]
        BONUS = 0
        REWARDS = {"length": lambda text: len(text) + BONUS}

        @dataclasses.dataclass
        class Recipe:
            @property
            def bonus(self): return BONUS

        class Base(Probe):
            top_k = 1

        class Sampler(Base):
            @endpoint
            def describe(self, default=SETTINGS):
                assert NESTED[0] is SETTINGS is default
                return RUN, SETTINGS, self.top_k, REWARDS["length"]("ab"), 'first', helper.DRAFT

        def ask():
            return this_host().spawn_procs().spawn("sampler", Sampler).describe.call_one().get()

        if GUARD:
            SETTINGS["temperature"], Base.top_k, BONUS = 0.2, 5, 10
            expected = RUN, {"temperature": 0.2}, 5, 12, "first", "first"
            assert ask() == expected
            for path in map(pathlib.Path, (__file__, helper.__file__)):
                path.write_text(path.read_text().replace("first", "second"))
            assert ask() == expected
            probe = this_host().spawn_procs().spawn("probe", Probe)
            assert probe.run.call_one(ask).get() == expected
            for BONUS in (1, 2, 1):
                assert probe.run.call_one(getattr, Recipe(), "bonus").get() == BONUS
            returned = probe.echo.call_one(Recipe()).get()
            BONUS = 3
            assert returned == Recipe() and returned.bonus == 3
    """
    text = run(case, body.replace("GUARD", GUARDS[guard]))
    assert ("gave another RUN" in text) == (guard == "guarded"), text
    assert "BONUS" not in text and "is not sent" not in text, text


def test_a_script_may_rely_on_being_imported_as_in_earlier_releases(case):
    body = """
        import functools, pickle
        sys.setrecursionlimit(1234)
        LOCK = threading.Lock()
        UNSET = object()
        CACHE, MODEL, REGISTRY = {}, None, {}
        model = lambda: MODEL

        class Row:
            @functools.cache
            def cached(self): return len(CACHE)
        REGISTRY[Row] = "row"

        class Writer(Actor):
            guard = threading.Lock()
            @endpoint
            def write(self, value=UNSET):
                global MODEL
                with LOCK, self.guard:
                    CACHE["key"], MODEL = value is UNSET, "loaded"

        class Reader(Actor):
            @endpoint
            def read(self, row):
                row = pickle.loads(pickle.dumps(row))
                return CACHE, model(), REGISTRY[type(row)], row.cached(), sys.getrecursionlimit()

        if __name__ == "__main__":
            for procs in (this_host().spawn_procs(), this_proc()):
                assert MODEL is None
                procs.spawn("writer", Writer).write.call().get()
                found = procs.spawn("reader", Reader).read.call_one(Row()).get()
                assert found == ({"key": True}, "loaded", "row", 1, 1234), found
            assert MODEL == "loaded"
    """
    assert run(case, body).count("the global LOCK is not sent") == 1


def test_procs_keep_their_own_environment_generator_and_caches(case):
    body = """
        import dataclasses, functools, random
        from os import environ
        from random import getrandbits, uniform
        DICE = random.Random()

        @dataclasses.dataclass
        class Job:
            seed: int
            @functools.cached_property
            def lock(self): return threading.Lock()

        def draw(job):
            random.seed(job.seed + int(DICE.random()))
            return environ.get("ROLE"), getrandbits(64), uniform(0, 1)

        if __name__ == "__main__":
            probe = this_host().spawn_procs(env={"ROLE": "far"}).spawn("probe", Probe)
            job = Job(7)
            with job.lock:
                assert probe.run.call_one(draw, job).get() == ("far", *draw(job)[1:])
    """
    assert "gave another DICE" in run(case, body)


def test_bootstrap_precedes_the_import_and_classes_may_stand_under_the_guard(case):
    body = """
        print("imported with", os.environ.get("MODE"))
        def prepare(): os.environ["MODE"] = f"rank {current_rank().rank}"
        class Outer(Probe): pass
        if __name__ == "__main__":
            class Inner(Outer): pass
            inner = this_host().spawn_procs(bootstrap=prepare).spawn("inner", Inner)
            assert inner.echo.call_one(Inner).get() is Inner
            shutdown_context().get()
    """
    assert "[procs 0] imported with rank 0" in run(case, body)


def test_a_class_from_a_prompt_can_be_redefined(case):
    cells = """
        from teson.actor import *
        procs = this_host().spawn_procs()
        for answer in (1, 2):
            exec(f"class Cell(Actor):\\n @endpoint\\n def ask(self): return {answer}")
            print(procs.spawn("cell", Cell).ask.call_one().get())
    """
    env = {**os.environ, "PYTHONPATH": os.path.dirname(teson.__path__[0])}
    how = {"input": textwrap.dedent(cells), "cwd": case.folder, "env": env, "text": True}
    assert subprocess.check_output([sys.executable], **how) == "1\n2\n"


def test_handles_of_another_program_can_be_loaded_but_not_used(case):
    body = """
        import multiprocessing, pathlib, pickle
        from teson.rdma import RDMABuffer
        from teson.spmd import setup_torch_elastic_env

        def make_handles():
            procs = this_host().spawn_procs({"n": 1})
            probe = procs.spawn("probe", Probe)
            port, _ = Channel.open()
            return cluster_hosts(), procs, probe, probe.echo, port, RDMABuffer(bytearray(1))

        def use(hosts, procs, probe, echo, port, buffer):
            for action in (
                hosts.slice(hosts=0).spawn_procs,
                lambda: procs.flatten("m").spawn("other", Probe),
                lambda: setup_torch_elastic_env(procs),
                probe.slice(n=0).pid.call_one,
                echo.broadcast,
                lambda: port.send(1),
                lambda: buffer.read_into(bytearray(1)).get(),
                buffer.drop,
                probe.stop,
                procs.stop,
            ):
                try:
                    action()
                except RuntimeError as error:
                    print(error, flush=True)

        if __name__ == "__main__":
            handles = make_handles()
            saved = pathlib.Path("handles")
            if saved.exists():
                use(*pickle.loads(saved.read_bytes()))
            else:
                saved.write_bytes(pickle.dumps(handles))
                for method in "spawn", "fork":
                    child = multiprocessing.get_context(method).Process(target=use, args=handles)
                    child.start()
                    child.join()
            assert pickle.loads(pickle.dumps(handles[2])).echo.call_one(7).get() == 7
    """
    first = run(case, body)
    assert first.count("belongs to another program") == first.count("after os.fork()") == 10, first
    assert run(case, body).count("belongs to another program") == 10


@pytest.mark.parametrize("guard", GUARDS)
def test_patched_classes_and_functions_arrive_patched(case, guard):
    body = f"""
        import functools
        class Reward:
            __bonus = 1
            @classmethod
            def configure(cls): cls.__bonus = 2
            def bonus(self): return self.__bonus
            @staticmethod
            def score(): return 1
            def __call__(self): return 1
            def length(self): return 1
        def penalty(weight=1): return weight, penalty.scale
        penalty.scale = 1
        def doubled(method): return functools.wraps(method)(lambda self: 2 * method(self))
        def read(reward):
            return reward.bonus(), reward.score(), reward(), reward.length(), *penalty()

        if {GUARDS[guard]}:
            Reward.configure()
            Reward.score = staticmethod(lambda: 2)
            Reward.__call__ = lambda self: 2
            Reward.length = doubled(Reward.length)
            penalty.__defaults__ = (2,)
            penalty.scale = 2
            probe = this_host().spawn_procs().spawn("probe", Probe)
            print(probe.run.call_one(read, Reward()).get())
    """
    assert run(case, body).splitlines()[0] == "(2, 2, 2, 2, 2, 2)"


def test_an_actor_is_told_that_its_children_lack_its_settings(case):
    body = """
        TEMPERATURE, TOP_K, LIMITS, STOPS = 1.0, 5, {"tokens": 1}, set("abcdefgh")
        class Sampler(Actor):
            def settings(self): return TEMPERATURE, TOP_K, LIMITS, STOPS
        def supervise():
            global TEMPERATURE
            TEMPERATURE = 0.2
            LIMITS["tokens"] = 2
            this_host().spawn_procs().spawn("sampler", Sampler)
        if __name__ == "__main__":
            TOP_K = 50
            this_host().spawn_procs().spawn("probe", Probe).run.call_one(supervise).get()
    """
    text = run(case, body)
    assert "Sampler gets the main program's TEMPERATURE" in text and "TOP_K" not in text, text
    assert "main program's LIMITS" in text and "STOPS" not in text, text


def test_a_patch_that_cannot_be_sent_is_named(case):
    body = """
        class Reward:
            def __call__(self): return 1
            def __len__(self): return 1
        if __name__ == "__main__":
            setattr(Reward, "__call__", lambda self: 2)
            this_host().spawn_procs().spawn("probe", Probe).run.call_one(Reward()).get()
    """
    text = run(case, body)
    assert "Reward.__call__ is not sent" in text and "__len__" not in text, text


def test_a_large_global_is_sent_or_else_checked(case):
    body = """
        import numpy
        from teson.actor.message import script_globals

        WEIGHTS = numpy.zeros(10_000_000)

        class Scorer(Actor):
            @endpoint
            def score(self):
                return WEIGHTS[0]

        def score():
            return this_host().spawn_procs().spawn("scorer", Scorer).score.call_one().get()

        if __name__ == "__main__":
            import teson.actor
            teson.actor.unhandled_fault_hook = lambda failure: None
            WEIGHTS[0] = 1
            assert score() == 1
            script_globals._IMPORTED_BYTES_MAX = 1 << 20
            WEIGHTS[0] = 0
            assert score() == 0
            WEIGHTS[0] = 2
            try:
                score()
            except Exception as error:
                print(error)
    """
    assert "the global WEIGHTS is too large to send" in run(case, body)
