"""Carries the workers' links to the front in actor messages.

So every link stays on loopback. Between hosts, its bytes are authenticated like all messages of the
program, are encrypted with --encrypt, and need no further port. Empty bytes mean the end.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from teson.actor import ActorError, SupervisionError

_PART_BYTES = 4 << 20  # One part is under way in each direction.


class _Connection:
    """A TCP connection, whose errors count as its end."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def read(self) -> bytes:
        try:
            return await self._reader.read(_PART_BYTES)
        except OSError:
            return b""

    async def write(self, data: bytes) -> None:
        if not data:
            self._writer.close()
            return
        with contextlib.suppress(OSError):
            self._writer.write(data)
            await self._writer.drain()


class Entrance:
    """The end on the workers' host. It numbers their connections."""

    def __init__(self) -> None:
        self._server: asyncio.Server | None = None
        self._numbers = itertools.count()
        self._connections: dict[int, _Connection] = {}
        self._new: asyncio.Queue[int] = asyncio.Queue()

    async def port(self) -> int:
        if not self._server:
            self._server = await asyncio.start_server(self._add, "127.0.0.1", limit=_PART_BYTES)
        return int(self._server.sockets[0].getsockname()[1])

    def _add(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        number = next(self._numbers)
        self._connections[number] = _Connection(reader, writer)
        self._new.put_nowait(number)

    async def accept(self) -> int:
        return await self._new.get()

    async def read(self, number: int) -> bytes:
        connection = self._connections.get(number)
        return await connection.read() if connection else b""

    async def write(self, number: int, data: bytes) -> None:
        await self._connections[number].write(data)
        if not data:
            del self._connections[number]


async def carry(entrance: Any, port: int) -> None:
    """Connects the links of one host to this local port, until the actor `entrance` is lost.

    That actor has the endpoints `accept`, `read` and `write` of an Entrance."""
    links: set[asyncio.Task[None]] = set()  # asyncio itself holds no task.
    with contextlib.suppress(SupervisionError):
        while True:
            number = await entrance.accept.call_one()
            task = asyncio.create_task(_carry_link(entrance, number, port))
            links.add(task)
            task.add_done_callback(links.discard)


async def _carry_link(entrance: Any, number: int, port: int) -> None:
    read_far = partial(entrance.read.call_one, number)
    write_far = partial(entrance.write.call_one, number)
    # The front may be closing, or the host may be lost.
    with contextlib.suppress(OSError, ActorError, SupervisionError):
        near = _Connection(*await asyncio.open_connection("127.0.0.1", port, limit=_PART_BYTES))
        try:
            await asyncio.gather(_copy(read_far, near.write), _copy(near.read, write_far))
        finally:
            await near.write(b"")


async def _copy(
    read: Callable[[], Awaitable[bytes]], write: Callable[[bytes], Awaitable[None]]
) -> None:
    while data := await read():
        await write(data)
    await write(b"")
