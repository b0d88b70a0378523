"""Answers the parent's requests about a URL."""

from __future__ import annotations

import mmap
import pathlib
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from teson.common.cache import cache_folder

from . import objects
from .downloads import download
from .mirror import Mirror, read_index, restore

_MANIFEST = "manifest.json"
_UPLOADS_AT_ONCE = 4
_REQUESTS_AT_ONCE = 16


def _for_each(call: Callable[[str], None], names: list[str]) -> None:
    with ThreadPoolExecutor(_REQUESTS_AT_ONCE) as pool:
        list(pool.map(call, names))


def _copy_arrays(url: str, to: str) -> None:
    names = [name for name in objects.children(url) if name.endswith(".bin")]
    _for_each(lambda name: objects.copy(f"{url}/{name}", f"{to}/{name}"), names)


def _remove(url: str) -> None:
    objects.delete(f"{url}/{_MANIFEST}")
    _for_each(objects.delete, [f"{url}/{name}" for name in objects.children(url)])


def _move(url: str, to: str) -> None:
    """Moves an object or a checkpoint. Another process may have done so."""
    try:
        if url.endswith(_MANIFEST):
            objects.copy(url, to)
            objects.delete(url)
        else:
            _copy_arrays(url, to)
            objects.copy(f"{url}/{_MANIFEST}", f"{to}/{_MANIFEST}")
            _remove(url)
    except FileNotFoundError:
        return


class Storage:
    """Each public method is an action, whose result is the answer."""

    def __init__(self, emit: Callable[[Any], None]) -> None:
        self._emit = emit
        self._uploader = ThreadPoolExecutor(_UPLOADS_AT_ONCE)
        self._uploads: deque[Future[None]] = deque()
        self._mirror: Mirror

    def answer(self, url: str, request: dict[str, Any]) -> Any:
        del request["command"]
        return getattr(self, request.pop("action"))(url.rstrip("/"), **request)

    list = staticmethod(objects.children)
    copy_arrays = staticmethod(_copy_arrays)
    remove = staticmethod(_remove)
    probe = staticmethod(objects.probe_from_worker)
    move = staticmethod(_move)

    def size(self, url: str) -> int | None:
        found = objects.head(url)
        return found["size"] if found else None

    def read(self, url: str, offset: int, count: int) -> None:
        objects.read(url, offset, offset + count, self._emit)

    def write(self, url: str, text: str) -> None:
        objects.put(url, text.encode())

    def upload(self, url: str, file: str) -> None:
        """The parent may close the file as soon as this returns."""
        while len(self._uploads) >= _UPLOADS_AT_ONCE:
            self._uploads.popleft().result()
        with open(file, "rb") as opened:
            data = mmap.mmap(opened.fileno(), 0, prot=mmap.PROT_READ)
        self._uploads.append(self._uploader.submit(objects.put_verified, url, memoryview(data)))

    def flush(self, _url: str) -> None:
        while self._uploads:
            self._uploads.popleft().result()

    def download(self, url: str, folder: str) -> str:
        return str(download(url, pathlib.Path(folder)))

    def fetch_run(self, url: str) -> str:
        """Copies the run's small files into the user's cache, and returns their folder."""
        folder = cache_folder(url.replace("://", "/"))
        files = read_index(url).get("files", {})
        wanted = [name for name in files if name.startswith(("config.toml", "base_config/"))]
        restore(url, {name: files[name] for name in wanted}, folder)
        return str(folder)

    def open_mirror(self, url: str, folder: str, anew: bool, waits: bool) -> None:
        self._mirror = Mirror(url, pathlib.Path(folder), anew=anew, waits=waits)

    def start_mirror(self, _url: str) -> None:
        self._mirror.start()

    def poll_mirror(self, _url: str, step: int | None = None) -> dict[str, Any]:
        return self._mirror.poll(step)

    def close_mirror(self, _url: str) -> None:
        self._mirror.close()
