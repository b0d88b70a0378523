"""Answers the parent's requests. teson/data/python_helper.h describes the protocol."""

from __future__ import annotations

import gc
import json
import os
import pathlib
import struct
import sys
from collections.abc import Callable
from typing import IO, Any

from teson.common.problems import InputError, StorageError, how_to_install

from .documents import DocumentReader

_HEADER = struct.Struct("<cI")
# Imports and tracing make millions of objects that stay, which the default would scan many times.
_YOUNG_OBJECTS_MAX = 1_000_000


class Server:
    def __init__(self, requests: IO[bytes], replies: IO[bytes]) -> None:
        self._requests, self._replies = requests, replies
        self._reader = DocumentReader({})
        self._tokenizer: Any = None
        self._storage: Any = None
        self._start: Any = None
        self._after_reply: list[Callable[[], None]] = []

    def run(self) -> None:
        while header := self._requests.read(_HEADER.size):
            request, _, argument = self._requests.read(_HEADER.unpack(header)[1]).partition(b"\0")
            kind, text = self._answer(json.loads(request), argument)
            self._send(kind, text.encode(errors="replace"))
            self._replies.flush()
            while self._after_reply:
                self._after_reply.pop()()

    def _answer(self, request: dict[str, Any], argument: bytes) -> tuple[bytes, str]:
        try:
            return b"r", json.dumps(self._work(request, argument), ensure_ascii=False)
        except InputError as error:
            return b"i", str(error)
        except StorageError as error:
            return b"f", str(error)
        except MemoryError:
            return b"m", ""
        except ImportError as error:
            remedy = how_to_install(__file__)
            return b"f", f"the Python package {error.name} is needed ({error}); {remedy}"
        except Exception as error:  # a full disk, a broken connection: one line, no traceback
            return b"f", f"{os.fsdecode(argument)[:200]!r}: {type(error).__name__}: {error}"

    def _work(self, request: dict[str, Any], argument: bytes) -> Any:
        command = request["command"]
        if command == "storage":
            from teson.storage.requests import Storage

            self._storage = self._storage or Storage(self._emit)
            return self._storage.answer(argument.decode(), request)
        if command == "failures":
            from teson.reliability.failures import read_failures

            return read_failures(argument, request["hosts"], request["time_format"])
        if command == "read":
            if "options" in request:
                self._reader = DocumentReader(request["options"])
            path = os.fsdecode(argument)
            return self._reader.read(path, request["kind"], request["first_line"], self._emit)
        if command in ("model", "trial", "import"):
            return self._about_model(request)
        if command == "download":
            from teson.common.hub import download

            folder = download(argument.decode(), request["revision"], weights=request["weights"])
            self._emit(os.fsencode(folder))
        elif command == "base":
            from .base_weights import provide

            provide(os.fsdecode(argument), pathlib.Path(request["target"]))
        elif command == "tokenizer":
            from .tokenizer import LibraryTokenizer

            self._tokenizer = LibraryTokenizer(argument.decode("utf-8-sig"))
        elif command == "encode":
            self._emit(self._tokenizer.encode(argument, marked=request["marked"]))
        elif command == "decode":
            self._emit(self._tokenizer.decode(request["ids"]).encode())
        elif command == "transformers":
            gc.set_threshold(_YOUNG_OBJECTS_MAX)
            from teson.training.hf.requests import answer

            answer(request, pathlib.Path(os.fsdecode(argument)), self._emit_at_once)
        else:
            from .chat import ChatFormat, Rules

            chat = ChatFormat(request["chat_format"], Rules())
            self._emit(chat.prompt(argument.decode(errors="replace")))
        return {}

    def _about_model(self, request: dict[str, Any]) -> dict[str, Any]:
        from .export_cache import Start, cached

        gc.set_threshold(_YOUNG_OBJECTS_MAX)
        self._start = self._start or Start()
        if request["command"] != "import":
            return cached(request, self._examine_model, self._start)
        self._after_reply.append(lambda: self._start.import_ahead(request["settings"]))
        return {}

    def _examine_model(self, request: dict[str, Any]) -> dict[str, Any]:
        self._emit_at_once(b"")  # tells the parent that the cache had no answer
        if request["command"] == "trial":
            from teson.training.models.export.trial import try_packing

            return try_packing(request)
        from teson.training.models.export.prepare import prepare

        return prepare(request)

    def _emit(self, data: bytes) -> None:
        self._send(b"d", data)

    def _emit_at_once(self, data: bytes) -> None:
        self._emit(data)
        self._replies.flush()

    def _send(self, kind: bytes, data: bytes) -> None:
        self._replies.write(_HEADER.pack(kind, len(data)))
        self._replies.write(data)


def main() -> None:
    """Standard input is a socket to the parent, so what libraries print cannot disturb it."""
    # Arrow's own allocators keep freed pages.
    os.environ.setdefault("ARROW_DEFAULT_MEMORY_POOL", "system")
    with open(0, "wb", buffering=1 << 16, closefd=False) as replies:
        Server(sys.stdin.buffer, replies).run()
