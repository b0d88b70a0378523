"""Tells the controller whether a resume may take a script's changed arguments unasked."""

from __future__ import annotations

import sys

from .runtime.settings import is_free


def without_free_settings(command: list[str]) -> list[str]:
    """Leaves out `--max_steps 9`, `--max-steps=9`, `max_steps=9`, and the like."""
    kept = []
    awaits_value = False
    for word in command:
        name, equals, _ = word.partition("=")
        is_option = word.startswith("--")
        is_value = awaits_value and not is_option
        is_setting = is_option or bool(equals)
        is_dropped = is_setting and is_free(name.lstrip("-+").replace("-", "_"))
        awaits_value = is_dropped and not equals
        if not (is_dropped or is_value):
            kept.append(word)
    return kept


def main() -> None:
    """The arguments are the length of the run's command, that command, and the new one."""
    length, *words = sys.argv[1:]
    before, now = words[: int(length)], words[int(length) :]
    if without_free_settings(before) == without_free_settings(now):
        print("free", end="")
