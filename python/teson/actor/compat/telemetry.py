"""Monarch's API for tracing and metrics. Tesón accepts the calls, and records nothing."""

from __future__ import annotations

import contextlib
import importlib
import logging
from collections.abc import Callable
from typing import Any

from . import say_ignored


def say_telemetry_is_ignored() -> None:
    say_ignored("telemetry", "use `teson ps`, `teson logs` and `teson trace`")


def span(name: str) -> contextlib.AbstractContextManager[None]:
    say_telemetry_is_ignored()
    return contextlib.nullcontext()


def traced(fn: Callable[..., Any] | None = None, *, name: str | None = None) -> Any:
    """Returns the function unchanged."""
    say_telemetry_is_ignored()
    return traced if fn is None else fn


def get_meter() -> Any:
    """Returns a meter of OpenTelemetry, which records only if the program has set a provider."""
    say_telemetry_is_ignored()
    return importlib.import_module("opentelemetry.metrics").get_meter("monarch")


class TracingForwarder(logging.NullHandler):
    def __init__(self, level: int | str = logging.NOTSET) -> None:
        super().__init__(level)
        say_telemetry_is_ignored()
