"""Monarch's configuration API. The settings tune Monarch's runtime, so Tesón only stores them."""

from __future__ import annotations

import contextlib
import enum
from collections.abc import Iterator
from typing import Any

from .. import services
from . import say_ignored

# Programs assign to this variable as `monarch.actor.config.prefix_python_logs_with_actor`.
prefix_python_logs_with_actor = False

_settings: dict[str, Any] = {}


class ChannelTransport(enum.Enum):
    """The argument of `enable_transport`."""

    TcpWithLocalhost = "tcp(localhost)"
    TcpWithHostname = "tcp(hostname)"
    MetaTlsWithHostname = "metatls(hostname)"
    MetaTlsWithIpV6 = "metatls(ipv6)"
    Tls = "tls"
    Local = "local"
    Unix = "unix"


class Encoding(enum.Enum):
    Bincode = enum.auto()
    Json = enum.auto()
    Multipart = enum.auto()


def enable_transport(transport: ChannelTransport | str) -> None:
    """Has no effect, except that a request for TLS is an error without `teson run --encrypt`."""
    configure(default_transport=transport)


def configure(**settings: Any) -> None:
    _check_encryption(settings.get("default_transport", ""))
    if settings:
        say_ignored("configuration", "see `teson run --help` for --interface and --heartbeat")
    _settings.update(settings)


def get_runtime_config() -> dict[str, Any]:
    return dict(_settings)


get_global_config = get_runtime_config


def clear_runtime_config() -> None:
    _settings.clear()


@contextlib.contextmanager
def configured(**overrides: Any) -> Iterator[dict[str, Any]]:
    before = get_runtime_config()
    configure(**overrides)
    try:
        yield get_runtime_config()
    finally:
        _settings.clear()
        _settings.update(before)


def _check_encryption(transport: ChannelTransport | str) -> None:
    """Refuses a request for TLS that Tesón would not meet, rather than send messages in clear."""
    name = transport.value if isinstance(transport, ChannelTransport) else str(transport)
    if not name.startswith(("tls", "metatls")) or services.own_proc != services.MAIN_PROC:
        return
    if not services.run_options().get("encrypt"):
        raise ValueError(
            f"the transport {name!r} needs TLS; start the program with `teson run --encrypt`"
        )
