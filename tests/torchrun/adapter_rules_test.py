"""What the adapters of compile caches and of Megatron-LM store and delete, without a real job.

The libraries are stand-ins. compile_caches_test.py and programs_test.py run the real ones.
"""

import errno
import os
import shutil
import sys
import threading
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from teson.torchrun import frameworks, messages
from teson.torchrun.files.protection import Protection
from teson.torchrun.node.storage import Storage
from teson.torchrun.snapshots.compile_caches import CompileCaches

AUTOGRAD = "torch._functorch._aot_autograd.autograd_cache"
POPULATED = []


@dataclass(frozen=True)
class Artifact:
    content: bytes

    def populate_cache(self):
        POPULATED.append(self)


GRAPH = Artifact(os.urandom(100_000))


def link_of(world_size=2):
    return Mock(rank=0, world_size=world_size, guarded=lambda call, *words: call(*words))


@pytest.fixture
def library(monkeypatch):
    def install(name, **members):
        monkeypatch.setitem(sys.modules, name, SimpleNamespace(__name__=name, **members))
        return sys.modules[name]

    return install


@pytest.fixture
def start_rank(tmp_path, library):
    """Starts a rank, which looks up a graph. Its `step` uses some artifacts."""

    def start(attempt=0, cache="shared", snapshots="auto", artifact=Artifact, was_full=False):
        def graph_cache(name):
            folder = str(tmp_path / cache / name)
            return type(name, (), {"_get_tmp_dir": staticmethod(lambda: folder)})

        def step(*artifacts):
            manager._seen_artifacts.update(artifacts)
            threads = set(threading.enumerate())
            for hook in saves.steps.on_step:
                hook()
            for thread in set(threading.enumerate()) - threads:
                thread.join()

        POPULATED.clear()
        manager = SimpleNamespace(_seen_artifacts=set())
        library("torch.compiler._cache", CacheArtifact=artifact, CacheArtifactManager=manager)
        inductor = library("torch._inductor.codecache", FxGraphCache=graph_cache("fxgraph"))
        autograd = library(AUTOGRAD, AOTAutogradCache=graph_cache("aotautograd"))
        autograd.cache_dir = lambda: str(tmp_path / cache)
        link = link_of(world_size=2048)
        link.job = Mock(
            kept=str(tmp_path / "kept"),
            replica=0,
            attempt=attempt,
            label="1",
            saves_in_place=was_full,
            options={"snapshots": snapshots, "protect-files": "auto", "replicas": "", "resume": ""},
            past={"saves": [], "was_completed": False, "run_began_ns": 7, "is_repeated": False},
        )
        link.job.past["earlier_run"] = ""
        saves = SimpleNamespace(link=link, steps=SimpleNamespace(on_step=[]))
        CompileCaches(saves, autograd)
        graphs = Path(inductor.FxGraphCache._get_tmp_dir()).name
        return SimpleNamespace(link=link, step=step, graphs=graphs)

    return start


@pytest.fixture
def archives(tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda path: os.stat(path) and Mock(free=1e12))
    return lambda: [each.name for each in tmp_path.glob("compiled*/*")]


@pytest.mark.parametrize("cache, restored", [("shared", [GRAPH]), ("rank-0", [])])
def test_an_archive_is_restored_only_into_the_same_cache(start_rank, archives, cache, restored):
    start_rank().step(GRAPH)
    assert start_rank(attempt=1, cache=cache).graphs == "fxgraph-7-0-0-of-2048"
    assert POPULATED == restored


def test_torch_2_7_keeps_its_own_cache(start_rank, archives):
    rank = start_rank(attempt=1, artifact=object)
    rank.step(GRAPH)
    assert rank.graphs == "fxgraph" and not archives()


@pytest.mark.parametrize("free, stored", [(4.0e9, []), (4.2e9, ["0-0-of-2048"])])
def test_archives_take_a_twentieth_of_the_free_space(
    start_rank, archives, monkeypatch, free, stored
):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=free))
    start_rank().step(GRAPH)  # 2,048 of these are 0.205 GB.
    assert archives() == stored


@pytest.mark.parametrize("reason", [{"snapshots": "off"}, {"was_full": True}])
def test_unwanted_archives_are_deleted_and_not_written(start_rank, archives, reason):
    start_rank().step(GRAPH)
    assert archives()
    start_rank(attempt=1, **reason).step(GRAPH)
    assert not archives() and not POPULATED


@pytest.mark.parametrize("victim", ["archive", "checkpoint"])
def test_a_full_quota_ends_the_archives(start_rank, archives, monkeypatch, tmp_path, victim):
    rank = start_rank()
    rank.step(GRAPH)
    assert archives()
    if victim == "checkpoint":
        Protection(rank.link, count_weights=lambda: 0).make_room(tmp_path)
    else:
        with monkeypatch.context() as full:
            full.setattr(os, "fsync", Mock(side_effect=OSError(errno.EDQUOT, "quota")))
            rank.step(Artifact(b"second"))
    rank.step(Artifact(b"third"))
    assert not archives()


def test_only_a_success_removes_the_archives(start_rank, archives, tmp_path):
    start_rank().step(GRAPH)
    storage = Storage(Mock(), Mock(kept=str(tmp_path / "kept")))
    for kills, is_last, remain in (False, False, True), (True, True, True), (False, True, False):
        storage.settle(messages.Settle([], [], [], kills, is_last), is_first_node=True)
        assert bool(archives()) == remain


@pytest.fixture
def megatron(library, monkeypatch, tmp_path):
    """Follows training.py and checkpointing.py of Megatron Core 0.21."""

    def start(kind="global", ckpt_format="torch_dist", folder=None):
        def save(iteration, non_persistent_ckpt=False):
            saved.append((iteration, kind if non_persistent_ckpt else "regular"))
            if non_persistent_ckpt:  # This is cleanup_old_non_persistent_checkpoint.
                for each in sorted(Path(folder or tmp_path / "non_persistent").glob("iter_*"))[:-1]:
                    shutil.rmtree(each)

        def after_step(iteration):
            if iteration % 5 == 0:
                training.save_checkpoint_and_time(iteration, non_persistent_ckpt=True)

        saved = []
        args = Mock(non_persistent_ckpt_type=kind, ckpt_format=ckpt_format, no_save_optim=False)
        args.configure_mock(save=str(tmp_path), non_persistent_global_ckpt_dir=folder)
        training = library(
            "megatron.training.training",
            get_args=lambda: args,
            train=lambda: [training.checkpoint_and_decide_exit(each) for each in (4, 5)],
            checkpoint_and_decide_exit=after_step,
            save_checkpoint_and_time=save,
            maybe_finalize_async_save=Mock(),
        )
        monkeypatch.setattr(frameworks, "offer_saves", offer := Mock())
        frameworks.ADAPTERS[training.__name__](Mock(link=link_of()), training)
        return SimpleNamespace(**vars(training), saved=saved, offer=offer)

    return start


@pytest.mark.parametrize(
    "kind, ckpt_format, has_timer, saved",
    [
        ("global", "torch_dist", True, [(4, "global"), (5, "global")]),
        ("global", "fsdp_dtensor", False, [(4, "regular"), (5, "global"), (5, "regular")]),
        ("local", "torch_dist", False, [(4, "regular"), (5, "local"), (5, "regular")]),
    ],
)
def test_megatron_answers_with_a_loadable_checkpoint(megatron, kind, ckpt_format, has_timer, saved):
    job = megatron(kind, ckpt_format)
    job.train()  # Saves are requested after steps 4 and 5. Megatron-LM itself saves after 5.
    assert job.saved == saved and job.offer.call_args.kwargs == {"by_script": has_timer}


@pytest.mark.parametrize("name", ["non_persistent", "elsewhere"])
def test_megatron_keeps_the_checkpoint_that_its_tracker_names(megatron, tmp_path, name):
    def clean_up(*iterations):
        for each in iterations:
            (folder / f"iter_{each:07}").mkdir()
        job.save_checkpoint_and_time(50, non_persistent_ckpt=True)
        return [each.name for each in folder.glob("iter_*")]

    (folder := tmp_path / name).mkdir()
    job = megatron(folder=str(folder) if name == "elsewhere" else None)
    (folder / "latest_checkpointed_iteration.txt").write_text("20")
    assert clean_up(10, 20, 30) == ["iter_0000020"]
    assert clean_up(40) == ["iter_0000040"], "this process's asynchronous save is left alone"
