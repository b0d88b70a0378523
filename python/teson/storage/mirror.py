"""A run's records beside its checkpoints in a bucket (docs/formats/checkpoint.md)."""

from __future__ import annotations

import hashlib
import io
import json
import pathlib
import re
import sys
import threading
import time
from typing import Any, BinaryIO

from teson.common.problems import InputError, StorageError
from teson.common.replacing import replacing, write_json
from teson.program import config_value

from . import objects
from .lease import EXPIRE_SECONDS, RENEW_SECONDS, Lease

_CHUNK_BYTES = 2 << 20
_UPLOAD_SECONDS = 60
_DIGEST = re.compile("[0-9a-f]{32}")
_APPENDED = ("*.jsonl", "events.out.tfevents.*", "before-rewind-*/*.jsonl")
_REPLACED = (
    *("config.toml", "summary.json", "report.html", "record_totals", "scale.json", "*.unfinished"),
    *("tokenizer_settings.json", "template_date", "base_config/*", "data/first_tokenizer.json"),
    *("trackers/*", "notes/*.json", "faults/*", "before-rewind-*/*.toml"),
)
# In the run's folder: which run it is, and the sessions whose records it holds.
_IDENTITY = "mirror.json"
# These may be in a folder before its run has begun.
_EARLY = {"data", "dataset_records", "downloads"}

Files = dict[str, list[str]]  # the digests of each file's chunks


def read_index(url: str) -> dict[str, Any]:
    try:
        return dict(json.loads(objects.get(f"{url}/run/index.json")))
    except FileNotFoundError:
        return {}


def _digest(chunk: bytes) -> str:
    return hashlib.sha256(chunk).hexdigest()[:32]


def public_config(text: str) -> str:
    """Leaves out a script's arguments, as teson/job/public_config.h does."""
    command = config_value(text, "script", "command") or []
    named = 2 if command[:1] == ["-m"] else 1
    arguments = command[named:]
    if not arguments or (len(arguments) == 1 and arguments[0].startswith("sha256:")):
        return text
    digest = hashlib.sha256("".join(f"{each}\0" for each in arguments).encode()).hexdigest()
    public = json.dumps([*command[:named], f"sha256:{digest[:16]}"], ensure_ascii=False)
    return re.sub(r"(?m)^command = .*$", lambda _: f"command = {public}", text)


def restore(url: str, files: Files, folder: pathlib.Path) -> None:
    def fetch(digest: str) -> bytes:
        place = f"{url}/run/{digest}"
        if not objects.head(place) or _digest(chunk := objects.get(place)) != digest:
            raise StorageError(
                f"'{place}' is damaged; delete '{url}/run/index.json' to resume without the records"
            )
        return chunk

    for name, digests in files.items():
        # Whoever can write to the bucket must not be able to write elsewhere.
        path = pathlib.PurePath("/run", name)
        if ".." not in name and any(path.match(f"/run/{each}") for each in _APPENDED + _REPLACED):
            with replacing(folder / path.relative_to("/run"), is_shared=True) as file:
                file.writelines(map(fetch, digests))


class Mirror:
    """Takes the lease, and restores the run's folder if the bucket is ahead of it."""

    def __init__(self, url: str, folder: pathlib.Path, *, anew: bool, waits: bool) -> None:
        self._url, self._folder = url, folder
        self._lease = Lease(url, waits=waits)
        self._lock = threading.Lock()  # of the lease
        self._is_released = False
        self._wake, self._closing = threading.Event(), threading.Event()
        self._asked: dict[int, float] = {}  # when, by step
        self._uploaded = self._renewed = 0.0  # when the last of each that has succeeded began
        self._problem = self._lost = ""
        self._uploader: threading.Thread | None = None
        self._identity: dict[str, Any] = {"run": self._lease.token, "sessions": []}
        threading.Thread(target=self._keep_lease, daemon=True).start()
        try:
            objects.put(f"{url}/.probe", b"")
            objects.delete(f"{url}/.probe")
            # Whatever else lies there is the user's.
            self._stored = set(filter(_DIGEST.fullmatch, objects.children(f"{url}/run")))
            index = read_index(url)
            self._files: Files = index.get("files", {})
            if index and not anew:
                self._adopt(index)
        except (InputError, StorageError):
            self.close()
            raise

    def start(self) -> None:
        """The folder is this run's now, and is uploaded from here on."""
        self._identity["sessions"].append(self._lease.token)
        write_json(self._folder / _IDENTITY, self._identity, is_shared=True)
        self._uploader = threading.Thread(target=self._keep_uploading, daemon=True)
        self._uploader.start()

    def poll(self, step: int | None) -> dict[str, Any]:
        """Never waits. A call with a `step`, which the records hold, starts an upload, and later
        ones say when its checkpoint may be published. The weights matter more than the records, so
        after a while it is enough that the lease is still this run's."""
        covers, now = False, time.monotonic()
        if step is not None and step not in self._asked:
            self._asked[step] = now
            self._wake.set()
        elif step is not None:
            is_overdue = now > self._asked[step] + _UPLOAD_SECONDS
            holds_lease = now < self._renewed + 2 * RENEW_SECONDS
            covers = holds_lease and (self._uploaded >= self._asked[step] or is_overdue)
            if covers:
                del self._asked[step]  # A rollback may come to it again.
        problem = self._problem
        if not problem and 0 < self._renewed < now - EXPIRE_SECONDS:
            # The first cause stays, so that an outage is reported once.
            problem = self._problem = f"'{self._url}': {objects.last_cause()}; retrying"
        return {"covers": covers, "problem": problem, "lost": self._lost}

    def close(self) -> None:
        self._closing.set()
        self._wake.set()
        if self._uploader:
            self._uploader.join()
            if not self._lost:
                self._upload()
        with self._lock:
            self._is_released = True
            self._lease.release()

    def _adopt(self, index: dict[str, Any]) -> None:
        folder, file = self._folder, self._folder / _IDENTITY
        own = json.loads(file.read_text()) if file.exists() else {}
        if own.get("run") != index["run"]:
            names = {path.name for path in folder.glob("*")}
            has_begun = "metrics.jsonl" in names and (folder / "metrics.jsonl").stat().st_size > 0
            if has_begun or (names - _EARLY and "lock" not in names):
                raise InputError(
                    f"'{self._url}' holds another run than '{folder}': to go on with that run, "
                    "name a new folder (--run-dir); otherwise name another checkpoint.dir"
                )
        elif index["session"] in own["sessions"]:
            self._identity = own
            return
        print(f"run:    restoring its records from '{self._url}'", file=sys.stderr)
        self._identity = {"run": index["run"], "sessions": []}
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "lock").touch()
        write_json(file, self._identity, is_shared=True)
        for path in self._local(_APPENDED + _REPLACED):
            path.unlink()
        restore(self._url, self._files, folder)
        self._identity["sessions"].append(index["session"])
        write_json(file, self._identity, is_shared=True)

    def _local(self, patterns: tuple[str, ...]) -> list[pathlib.Path]:
        return [path for each in patterns for path in self._folder.glob(each) if path.is_file()]

    def _renew(self) -> None:
        with self._lock:
            if self._is_released:
                return
            try:
                began = time.monotonic()
                self._lease.renew()
                self._renewed = began
            except InputError as error:
                self._lost = str(error)
                raise

    def _keep_lease(self) -> None:
        while not self._closing.wait(RENEW_SECONDS) and not self._lost:
            try:
                self._renew()
            except (InputError, StorageError) as error:
                self._problem = str(error)

    def _keep_uploading(self) -> None:
        while not self._closing.is_set() and not self._lost:
            self._wake.clear()
            began = time.monotonic()
            try:
                self._upload()
            except (InputError, StorageError, OSError) as error:
                self._problem = str(error)
                time.sleep(1)
            else:
                self._uploaded, self._problem = began, ""
                self._wake.wait(_UPLOAD_SECONDS)

    def _upload(self) -> None:
        files: Files = {}
        for patterns in (_REPLACED, _APPENDED):
            for path in self._local(patterns):
                name = str(path.relative_to(self._folder))
                known = self._files.get(name, [])[:-1] if patterns is _APPENDED else []
                files[name] = self._upload_file(path, known)
        self._renew()
        index = {"run": self._identity["run"], "session": self._lease.token, "files": files}
        objects.put(f"{self._url}/run/index.json", json.dumps(index).encode())
        self._files = files
        for digest in self._stored.difference(*files.values()):
            objects.delete(f"{self._url}/run/{digest}")
            self._stored.remove(digest)

    def _upload_file(self, path: pathlib.Path, known: list[str]) -> list[str]:
        """If the last of the `known` chunks is still in its place, the file has only grown."""
        file: BinaryIO = path.open("rb")
        if path.suffix == ".toml":
            with file:
                text = public_config(file.read().decode())
            file = io.BytesIO(text.encode())
        with file:
            file.seek(max(0, len(known) - 1) * _CHUNK_BYTES)
            if known and _digest(file.read(_CHUNK_BYTES)) != known[-1]:
                known = []
            file.seek(len(known) * _CHUNK_BYTES)
            while chunk := file.read(_CHUNK_BYTES):
                known.append(digest := _digest(chunk))
                if digest not in self._stored:
                    objects.put(f"{self._url}/run/{digest}", chunk)
                    self._stored.add(digest)
                if len(chunk) < _CHUNK_BYTES:
                    break
        return known
