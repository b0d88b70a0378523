"""Runs the user's script, module or console command in this process."""

from __future__ import annotations

import linecache
import os
import pathlib
import runpy
import subprocess
import sys
import types
from collections.abc import Iterable, Sequence
from typing import Any

from .compat import PYTHON, Original
from .main_process.rank_variables import compile_source
from .preflight import entry_point, package_of
from .runtime import process

_STACK_SLOTS = 1 << 16


def run(command: list[str]) -> None:
    """Runs `command` as the main program, and returns if it ends with status 0.

    `command` is what follows `python`, or a console command with its arguments."""
    sys.argv = command[1:] if command[0] == "-m" else list(command)
    try:
        if command[0] == "-m":
            runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
        elif os.path.isfile(command[0]):
            _run_file(command[0])
        else:
            sys.exit(entry_point(command[0]).load()())
    except SystemExit as error:
        if error.code not in (None, 0) or process.refusal_behind(error):
            raise


def run_on_large_stack(command: list[str]) -> None:
    """Calls `run` with room for thousands of frames in one chunk of the interpreter's stack.

    Since 3.11, CPython keeps frames in chunks of 16 KiB. A call past a chunk's end maps a new
    chunk, and its return unmaps the chunk again, which slows a deep stack such as torch.compile's.
    A large frame gets a chunk of the next power of two, and its callees use the rest."""

    def large_frame() -> None:
        run(command)

    large_frame.__code__ = large_frame.__code__.replace(co_stacksize=_STACK_SLOTS)
    large_frame()


def main() -> None:
    """Runs the plain `python` side of `teson launch --check`."""
    from .integrations import reference

    command = reference.prepare(pathlib.Path(sys.argv[1]))
    sys.path.insert(0, "")
    run_launched_scripts_here(package_of(command))
    run(command)


def _run_file(path: str) -> None:
    sys.path[0] = os.path.dirname(os.path.realpath(path))
    linecache.getlines(path)  # This caches the source, which may be edited during the run.
    source = pathlib.Path(path).read_bytes()
    if b"RANK" not in source:
        runpy.run_path(path, run_name="__main__")
        return

    # runpy would compile the file itself, without rewriting its reads of RANK.
    module = sys.modules["__main__"] = types.ModuleType("__main__")
    module.__file__ = path
    exec(compile_source(source, path), vars(module))


def run_launched_scripts_here(package: str) -> None:
    """Makes training scripts run in this process when the command tries to launch them.

    A framework's command may start its training through torchrun, `accelerate launch` or a second
    Python, none of which would be a worker. `package` is the command's top-level package."""

    def start(original: Original, args: Sequence[str], *others: object, **keywords: Any) -> object:
        needs_child = keywords.keys() & {"stdout", "capture_output", "cwd", "shell"}
        package_folders = getattr(sys.modules.get(package), "__path__", ())
        if needs_child or not _run_here(args, keywords.get("env"), package_folders):
            return original(args, *others, **keywords)
        return subprocess.CompletedProcess(args, 0) if original.__name__ == "run" else 0

    def become(original: Original, file: str, args: Sequence[str], *env: Any) -> None:
        if _run_here(args, dict(*env), ()):
            sys.exit(0)
        original(file, args, *env)

    for name in ("run", "call"):
        PYTHON.wrap(f"subprocess:{name}")(start)
    for name in ("execvp", "execvpe"):
        PYTHON.wrap(f"os:{name}")(become)


def _run_here(
    words: object, environment: dict[str, str] | None, package_folders: Iterable[str]
) -> bool:
    """Runs the command line `words` if it launches a training script, and returns whether it did.

    A plain `python FILE` counts as a launch only for a file in the `package_folders`."""
    # Importing `current` would import torch.
    current: Any = sys.modules.get(f"{__package__}.current")
    if not isinstance(words, (list, tuple)) or (process.current and not process.is_main_thread()):
        return False
    # Once the training has begun, a child process is the script's own business.
    if current and current.has_runner() and (current.has_joined() or current.runner().is_local):
        return False

    # The launchers' own parsers know where their options end and the script's begin.
    program, *words = map(os.fsdecode, words)
    if os.path.basename(program).startswith("python") and words[:1] == ["-m"]:
        _, program, *words = words
    program = os.path.basename(program)
    if program in ("torchrun", "torch.distributed.run"):
        from torch.distributed.run import get_args_parser

        given = get_args_parser().parse_args(words)
    elif [program, *words[:1]] == ["accelerate", "launch"]:
        from accelerate.commands.launch import launch_command_parser  # type: ignore[import-untyped]

        given = launch_command_parser().parse_args(words[1:])
    elif program.startswith("python") and words and words[0].startswith(tuple(package_folders)):
        given = None
    else:
        return False

    if given:
        words = [given.training_script, *given.training_script_args]
        if given.module:
            words.insert(0, "-m")
        print(f"teson: running {given.training_script} in the workers, without {program}")
    os.environ.update(dict(environment or {}).items() - os.environ.items())
    if words[0] != "-m":
        words[0] = os.path.realpath(words[0])
    run(words)
    return True
