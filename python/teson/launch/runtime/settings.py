"""Collects what a restart compares with the saved run: settings, and the script's source files.

The settings are the arguments of the first Trainer, and the contents of the *job files*: the JSON,
TOML and YAML files on the script's command line.
"""

from __future__ import annotations

import contextlib
import importlib
import linecache
import os
import pathlib
import re
import sys
import zlib
from collections.abc import Callable, Iterator, Mapping
from types import ModuleType
from typing import Any

from teson.common.audit_events import on_audit_event
from teson.launch import compat

Settings = dict[str, str]  # the values, by a name such as "job.yaml: learning_rate"
current: Settings = {}

_FILE_BYTES_MAX = 64 << 10  # A larger file is data, and not settings.
_YAML = "yaml", "safe_load"
_PARSERS = {
    ".json": ("json", "loads"),
    ".toml": ("tomllib", "loads"),
    ".yaml": _YAML,
    ".yml": _YAML,
}
_SECRET_NAME = re.compile(
    r"(?i)secret|passw|passphrase|credential|webhook|(api|access|private).?key"
    r"|(token|key|auth|authorization|cookie|header|pwd|dsn)s?$"
)
# These names are no secrets: a tokenizer's special tokens, and a data set's columns.
_PUBLIC_NAME = re.compile(r"(bos|eos|pad|unk|special)_tokens?|(text|prompt|input|label)_key")
# This pattern matches a URL's user and query, an HTTP credential, and the value of an option or
# variable that is named like a secret.
_SECRET_TEXT = re.compile(
    r"(?i)(://)\S*(?=@)|(\?)\w[\w-]*=\S*"
    r"|(bearer |(?:token|key|password|secret)=|-(?:token|key|password|secret)[', ]+)[^\s']+"
)


def watch_job_files(command: list[str], is_output: Callable[[object], bool]) -> None:
    """Adds each job file in `command` to the `current` settings when the script reads the file."""
    unread = {os.path.abspath(word.rpartition("=")[2]) for word in command[1:]}

    def on_open(path: Any, mode: str, _: int) -> None:
        with contextlib.suppress(Exception):  # The file may be no job file, or fail to parse.
            unread.remove(os.path.abspath(path))
            file = pathlib.Path(path)
            module, function = _PARSERS[file.suffix]
            is_input = "r" in mode and not is_output(file)
            if is_input and file.stat().st_size <= _FILE_BYTES_MAX:
                parse = getattr(importlib.import_module(module), function)
                current.update(_flattened(f"{file.name}: ", parse(file.read_text())))

    if any(pathlib.Path(path).suffix in _PARSERS for path in unread):
        on_audit_event("open", on_open)


def _flattened(prefix: str, table: dict[str, object]) -> Iterator[tuple[str, str]]:
    """Yields the dotted name and the text of each setting in nested tables."""
    for key, value in _without_secrets(table).items():
        if isinstance(value, dict):
            yield from _flattened(f"{prefix}{key}.", value)
        else:
            yield f"{prefix}{key}", _SECRET_TEXT.sub(r"\1\2\3***", str(value))


def _without_secrets(value: object) -> Any:
    """Returns a copy of a parsed value without the entries that are named like secrets.

    Settings are stored and printed, and a rotated secret must not stop a resume."""
    if isinstance(value, list):
        return list(map(_without_secrets, value))
    if isinstance(value, dict):
        return {k: _without_secrets(v) for k, v in value.items() if not _is_secret(str(k), v)}
    return value


def _is_secret(name: str, value: object) -> bool:
    # A name such as `max_new_tokens` is a count, and no secret.
    is_count = name.endswith("s") and isinstance(value, (int, float))
    return not (is_count or _PUBLIC_NAME.fullmatch(name)) and bool(_SECRET_NAME.search(name))


def changes(saved: Mapping[str, object], own: Mapping[str, object]) -> Settings:
    """Returns a phrase with both values for each setting that differs."""
    return {
        name: f"{name} has changed from {value} to {own[name]}"
        for name, value in saved.items()
        if own.get(name, value) != value
    }


def is_free(name: str) -> bool:
    """Whether a resume may change this setting without --accept-changes, at any depth of a file."""
    return re.split("[ .]", name)[-1] in compat.FREE_SETTINGS


def source_files(command: list[str]) -> dict[str, str]:
    """Returns the paths of the script and of the modules that it has imported from its folder."""
    files = {}
    script = command[0]
    if script == "-m":
        root = os.getcwd()
    else:
        root = os.path.dirname(os.path.realpath(script))
        files[os.path.basename(script)] = script

    for name, module in list(sys.modules.items()):
        if not issubclass(type(module), ModuleType):
            continue
        # A lazy module would import something for getattr().
        path = object.__getattribute__(module, "__dict__").get("__file__")
        # The package's name rules out libraries in a virtual environment below the root.
        prefix = os.path.join(root, "" if name == "__main__" else name.partition(".")[0])
        if isinstance(path, str) and path.startswith(prefix) and path.endswith(".py"):
            files.setdefault(os.path.relpath(path, root), path)
    return files


def source_digests(command: list[str]) -> dict[str, int]:
    """Returns checksums of the `source_files`."""
    digests = {}
    for name, path in sorted(source_files(command).items()):
        text = "".join(linecache.getlines(path))
        digests[name] = zlib.crc32(text.encode(errors="replace"))
    return digests


def describe_edits(own: dict[str, int], saved: dict[str, int]) -> str:
    """Returns a sentence that names the edited files, or "" if there are none."""
    edited = ", ".join(sorted(changes(saved, own)))
    if not edited:
        return ""
    return f"{edited} changed after the earlier workers had started"
