"""Keeps a second run off a bucket's prefix."""

from __future__ import annotations

import json
import os
import pathlib
import socket
import sys
import time
import uuid
from typing import Any

from obstore.exceptions import AlreadyExistsError, PreconditionError

from teson.common.problems import InputError, StorageError

from . import objects

RENEW_SECONDS = 5
EXPIRE_SECONDS = 4 * RENEW_SECONDS


def _process_space() -> str:
    """Within it, a process can see whether another one lives."""
    boot = pathlib.Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return f"{boot} {os.readlink('/proc/self/ns/pid')} {os.getuid()}"


def _is_dead(holder: dict[str, Any]) -> bool:
    return holder["space"] == _process_space() and not os.path.exists(f"/proc/{holder['pid']}/exe")


def _without_quotes(version: Any) -> Any:
    """Ceph before 2025 gives an ETag in quotes, but refuses them in If-Match."""
    if "e_tag" not in version:
        return version
    return {**version, "e_tag": version["e_tag"].strip('"')}


class Lease:
    """An object that its holder keeps rewriting. It has expired once a waiting process has seen
    no change for a while, so no clocks are compared."""

    def __init__(self, prefix: str, *, waits: bool) -> None:
        """A living holder is refused, unless this `waits` for its end."""
        self.token = uuid.uuid4().hex
        self._prefix, self._url = prefix, f"{prefix}/.lease"
        holder, version = self._read()
        if holder and not _is_dead(holder):
            print(f"teson: checking whether the run on '{holder['host']}' lives", file=sys.stderr)
        seen: dict[str, Any] = {}
        while holder and holder != seen and not _is_dead(holder):
            if seen and not waits:
                raise self._in_use(holder)
            end, seen = time.monotonic() + EXPIRE_SECONDS, holder
            while holder == seen and time.monotonic() < end:
                time.sleep(0.5)
                holder, version = self._read()
        self._write(version)

    def renew(self) -> None:
        """Raises InputError if another run has taken over."""
        holder, version = self._read()
        if not holder:
            raise InputError(
                f"another run has used '{self._prefix}' meanwhile; start this one again"
            )
        if holder["token"] != self.token:
            raise self._in_use(holder)
        self._write(version)

    def release(self) -> None:
        if self._read()[0].get("token") == self.token:
            objects.delete(self._url)

    def _read(self) -> tuple[dict[str, Any], Any]:
        def get(store: Any, key: str) -> tuple[dict[str, Any], Any]:
            result = store.get(key)
            version = {
                name: result.meta[name] for name in ("e_tag", "version") if result.meta[name]
            }
            return json.loads(bytes(result.bytes())), version

        try:
            return objects.attempt(self._url, get, is_urgent=True)
        except FileNotFoundError:
            return {}, "create"

    def _write(self, version: Any) -> None:
        own = {"token": self.token, "host": socket.gethostname(), "time": time.time()}
        own.update(space=_process_space(), pid=os.getpid())
        for condition in (version, _without_quotes(version)):
            try:
                objects.put(self._url, json.dumps(own).encode(), condition, is_urgent=True)
                return
            except (AlreadyExistsError, PreconditionError, FileNotFoundError):
                holder, present = self._read()
            if holder == own:  # A retried request has met its own first try.
                return
            if present != version:
                break
        else:
            raise StorageError(
                f"'{self._url}': the server refuses a conditional write although the object is "
                "unchanged. Use a server that supports If-Match and If-None-Match on PUT"
            )
        if holder.get("token") != self.token:
            raise self._in_use(holder)
        self._write(present)  # An earlier renewal has arrived late.

    def _in_use(self, holder: dict[str, Any]) -> InputError:
        return InputError(
            f"'{self._prefix}' is in use by a living run on '{holder.get('host', '?')}'; "
            "stop that one first, or give each run a checkpoint.dir of its own"
        )
