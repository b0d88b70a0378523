"""A client of a training job's admin endpoint (docs/formats/admin.md)."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable
from pathlib import Path
from typing import Any, Callable

_ANSWER_BYTES_MAX = 1 << 30

Ask = Callable[..., Awaitable[dict[str, Any]]]


@contextlib.asynccontextmanager
async def connect(run_dir: str) -> AsyncIterator[Ask]:
    """Gives a function that sends a request. Raises OSError unless a session runs and answers."""
    sockets = Path(run_dir, "sockets").read_text()
    reader, writer = await asyncio.open_unix_connection(
        f"{sockets}/s/admin", limit=_ANSWER_BYTES_MAX
    )

    async def ask(what: str, **fields: object) -> dict[str, Any]:
        writer.write(json.dumps({"what": what, **fields}).encode() + b"\n")
        line = await reader.readline()
        answer: dict[str, Any] = json.loads(line) if line.endswith(b"\n") else {"error": "ended"}
        if "error" in answer:
            raise ConnectionError(answer["error"])
        return answer

    with contextlib.closing(writer):
        yield ask
