"""Gives a restarted rank the code that `torch.compile` gave it before, on whichever host it runs.

The ranks of a host share Inductor's cache folder. That is right for kernels, which are found by
their source. But torch may give different ranks' graphs one key, and a rank that loads another's
graph computes wrong results without an error (pytorch#188390). So each rank stores the cache
entries that it has used in the run folder. After a restart, it looks for graphs only in folders of
its own, which it fills from that archive. A first start uses the cache as under torchrun, so the
archive holds another rank's graph if the first start has loaded one.

Ranks write archives only while their folder exists. Whoever needs the room removes the folder.
"""

from __future__ import annotations

import gzip
import os
import pickle
import re
import shutil
import sys
import threading
from pathlib import Path
from typing import Any

from teson.common.dependency import Original
from teson.common.file_events import muted
from teson.common.replacing import replacing
from teson.torchrun import patches
from teson.torchrun.saves import Saves
from teson.torchrun.snapshots import files

# The free space that a job's archives need, in multiples of their size. Checkpoints need the rest.
_ROOM = 20


class CompileCaches:
    """The constructor installs the hooks. `autograd_cache` is that module of torch."""

    def __init__(self, saves: Saves, autograd_cache: Any) -> None:
        if not patches.COMPILE_CACHES.is_met():  # torch is older than 2.8.
            return
        self._manager = sys.modules["torch.compiler._cache"].CacheArtifactManager
        self._link = saves.link
        self._folder = Path(self._link.job.kept).with_name("compiled")
        self._cache = Path(autograd_cache.cache_dir())
        self._is_own: bool | None = None  # whether graphs are kept apart, once one is looked up
        self._restored: set[Any] = set()
        self._used_count = 0
        self._writer = threading.Thread()
        saves.steps.on_step.append(self._store_if_new)
        self._redirect("torch._inductor.codecache:FxGraphCache")
        self._redirect(f"{autograd_cache.__name__}:AOTAutogradCache")

    def _archive(self) -> Path:
        link = self._link
        return self._folder / f"{link.job.replica}-{link.rank}-of-{link.world_size}"

    def _redirect(self, owner: str) -> None:
        @patches.COMPILE_CACHES.wrap(f"{owner}._get_tmp_dir")
        def graph_folder(plain: Original, *args: Any) -> Any:
            folder = plain(*args)
            # A library such as vLLM may switch to another cache for a while, and list its files.
            if Path(folder).parent != self._cache:
                return folder
            job = self._link.job
            if self._is_own is None:
                is_unfinished = job.past["saves"] and not job.past["was_completed"]
                self._is_own = bool(job.attempt or is_unfinished)
                self._link.guarded(self._restore_compile_cache)
            own = f"{folder}-{job.past['run_began_ns']}-{self._archive().name}"
            return own if self._is_own else folder

    @muted()
    def _restore_compile_cache(self) -> None:
        job = self._link.job
        if job.options["snapshots"] == "off" or job.saves_in_place:
            return files.remove([self._folder])
        self._folder.mkdir(parents=True, exist_ok=True)
        archive = self._archive()
        if not self._is_own or not archive.exists():
            return
        cache, artifacts, cpu, libraries = pickle.loads(gzip.decompress(archive.read_bytes()))
        if cache != self._cache:  # The user may have left a cache that confused the ranks' graphs.
            return
        # The libraries were built with -march=native.
        for name, content in libraries.items() if cpu == _cpu_features() else ():
            if not (self._cache / name).exists():
                with replacing(self._cache / name, is_shared=True) as file:
                    file.write(content)
        for artifact in artifacts:
            artifact.populate_cache()
        self._restored = artifacts

    def _store_if_new(self) -> None:
        # With `save_cache_artifacts`, a later call by the script would lose the earlier entries.
        used = self._manager._seen_artifacts
        if len(used) == self._used_count or self._writer.is_alive():
            return
        self._used_count = len(used)
        if not self._restored.issuperset(used):
            arguments = self._store_compile_cache, set(used)
            self._writer = threading.Thread(target=self._link.guarded, args=arguments, daemon=True)
            self._writer.start()

    @muted()
    def _store_compile_cache(self, artifacts: set[Any]) -> None:
        """Artifacts hold their Triton kernels, but C++ kernels are libraries of their own."""
        pattern = re.escape(os.path.realpath(self._cache)) + r"/(.*\.so)\n"
        loaded = set(re.findall(pattern, Path("/proc/self/maps").read_text()))
        libraries = {name: (self._cache / name).read_bytes() for name in loaded}
        content = gzip.compress(
            pickle.dumps((self._cache, artifacts, _cpu_features(), libraries)), 1
        )
        try:
            if shutil.disk_usage(self._folder).free > _ROOM * len(content) * self._link.world_size:
                with replacing(self._archive()) as file:
                    file.write(content)
        except OSError:  # The folder is gone, or a quota is full, which `df` may not show.
            files.remove([self._folder])


def _cpu_features() -> list[str]:
    return re.findall("(?:flags|Features).*", Path("/proc/cpuinfo").read_text())[:1]
