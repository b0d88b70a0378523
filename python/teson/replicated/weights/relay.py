"""The front's end of the link on which the leader takes pulls during a call (publisher.py)."""

from __future__ import annotations

import contextlib
import threading

from teson.common.encoding import codec

from ..link import Link
from .protocol import Request

_REPLY_SECONDS = 2.0  # A leader that is slower may be frozen.


class PullRelay:
    """Any thread may call the methods."""

    def __init__(self) -> None:
        self._link: Link | None = None
        self._changed = threading.Condition()

    def hold(self, link: Link | None) -> None:
        """Uses this link from now on, and returns once it has failed or has been replaced."""
        with self._changed:
            self._link = link
            self._changed.notify_all()
            self._changed.wait_for(lambda: not link or self._link is not link)

    def ask(self, name: str, requests: list[Request], answered_call: int) -> bool | None:
        """Returns whether the leader sends a version that it has published after that call.

        Returns None if no leader has answered, as during a restart."""
        with self._changed:
            if self._link:
                with contextlib.suppress(OSError, EOFError):
                    self._link.send_bytes(codec.encode((name, requests, answered_call)))
                    if self._link.has_message(_REPLY_SECONDS):
                        return bool(codec.decode(memoryview(self._link.recv_bytes())))
                self._link = None
                self._changed.notify_all()
            return None
