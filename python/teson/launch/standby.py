"""Runs a *standby*: a process that does the script's imports before a worker needs replacing.

A standby is not a fork, and so shares no threads and no random state with a worker. The standby's
side of the protocol is described at ProcMesh::keep_standbys.
"""

from __future__ import annotations

import ast
import importlib.util
import os
import pathlib
import re
import socket
import sys
from collections.abc import Iterator
from contextlib import suppress
from types import ModuleType

from teson.common.cgroups import sum_in
from teson.common.own_code import is_user_file

from .preflight import entry_point

_LINK = 3  # This descriptor matches ChildProcess::child_socket_fd in C++.
_ORDER_BYTES_MAX = 1 << 20
_FREE_BYTES_MIN = 4 << 30
_SETTERS = ("os.environ.setdefault", "os.environ.update", "sys.path")
_SETTING = re.compile(r"os\.environ(\['\w+'\] = '[^']*'|\.setdefault\('\w+', '[^']*'\))")


def import_ahead(command: list[str], memory: int) -> None:
    """Imports what `command` would import first. `memory` is what the host's workers may use."""
    os.set_inheritable(_LINK, False)
    _expect_room(memory)
    sys.argv = list(command)
    if os.path.isfile(command[0]):
        sys.path[0] = os.path.dirname(os.path.realpath(command[0]))
        names: dict[str, object] = {}
        source = pathlib.Path(command[0]).read_bytes()
        for statement in leading_imports(source):
            exec(statement, names)
            _expect_room(memory)
        import_lazy_attributes(source, names)
        _expect_room(memory)
    elif command[0] != "-m":
        entry_point(command[0]).load()


def leading_imports(source: bytes) -> Iterator[str]:
    """Yields a script's first statements, as long as they import libraries or set `os.environ`.

    Any other statement might have side effects, or change what a later import does."""
    module = ast.parse(source)
    first = 0 if ast.get_docstring(module) is None else 1
    for node in module.body[first:]:
        if isinstance(node, ast.Import):
            is_safe = all(_is_library(each.name) for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            is_safe = not node.level and _is_library(str(node.module))
        else:
            is_safe = bool(_SETTING.fullmatch(ast.unparse(node)))
        if not is_safe:
            return
        yield ast.unparse(node)


def import_lazy_attributes(source: bytes, names: dict[str, object]) -> None:
    """Imports the lazy attributes that the script names, such as `transformers.Trainer`.

    `names` are the variables of the script's leading imports.

    A worker without a standby imports these attributes later, perhaps after setting a seed. So a
    child process tries first, and nothing is imported here if the child has drawn random numbers or
    started CUDA."""
    attributes = _lazy_attributes(source, names)

    def resolve() -> None:
        for module, name in attributes:
            with suppress(Exception):  # The script may never use this attribute.
                getattr(module, name)

    if not attributes:
        return
    if (child := os.fork()) == 0:
        try:
            from .runtime.randomness import get_state
            from .state.values import digest

            before = digest(get_state())
            resolve()
            os._exit(digest(get_state()) != before)
        finally:
            os._exit(1)
    if os.waitpid(child, 0)[1] == 0:
        resolve()


def _lazy_attributes(source: bytes, names: dict[str, object]) -> list[tuple[ModuleType, str]]:
    """Returns the attributes of modules that the script names, and that are not loaded yet.

    The list is empty if the script may patch a library or the environment before using them."""
    script = ast.parse(source)
    leading = set(leading_imports(source))
    script.body = [node for node in script.body if ast.unparse(node) not in leading]
    attributes = []
    for node in ast.walk(script):
        if isinstance(node, (ast.Import, ast.ImportFrom)):
            return []
        if not isinstance(node, (ast.Attribute, ast.Subscript)):
            continue
        text = ast.unparse(node)
        root, name, *_ = re.split(r"[.[]", text)
        module = names.get(root)
        if not isinstance(module, ModuleType):
            continue
        if not isinstance(node.ctx, ast.Load) or text.startswith(_SETTERS):
            return []
        if name not in vars(module):
            attributes.append((module, name))
    return attributes


def wait_for_rank() -> None:
    """Waits to replace a worker, and then adopts the new worker's log, variables and socket."""
    with socket.socket(fileno=_LINK) as link:
        link.setblocking(True)
        link.send(b"\1")
        print(f"teson: standby {os.getpid()} is ready", file=sys.__stderr__)
        order, sockets, *_ = socket.recv_fds(link, _ORDER_BYTES_MAX, 1)
        if not order:
            sys.exit()
        if sockets:
            os.dup2(sockets[0], link.detach())
            os.close(sockets[0])

    # The order is the log's path, and then a NAME=VALUE for each environment variable.
    log, *variables = order.split(b"\0")
    os.environb.update(each.partition(b"=")[::2] for each in variables)
    with open(log, "ab") as file:
        for descriptor in (1, 2):
            os.dup2(file.fileno(), descriptor)


def _is_library(name: str) -> bool:
    """Whether a module is installed or built in, and so is not the script's own."""
    spec = importlib.util.find_spec(name.partition(".")[0])
    if spec is None or spec.origin is None:
        return False
    return spec.name == "teson" or not spec.has_location or not is_user_file(spec.origin)


def _expect_room(memory: int) -> None:
    """Exits unless a good part of the workers' `memory`, in bytes, is still free."""
    of_host = pathlib.Path("/proc/meminfo")
    free = sum_in(of_host, "MemAvailable:") << 10
    used = (sum_in(of_host, "MemTotal:") << 10) - free
    with suppress(OSError):  # In a container, the cgroup leaves out other containers' memory.
        used = sum_in(pathlib.Path("/sys/fs/cgroup/memory.stat"), "anon|shmem")
    if min(free, memory - used) < max(memory // 4, _FREE_BYTES_MIN):
        sys.exit("teson: no standby, since the host has too little free memory")
