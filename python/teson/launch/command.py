"""Runs the user's script, module or console command in this process."""

from __future__ import annotations

import linecache
import os
import pathlib
import runpy
import subprocess
import sys
import types
from typing import Any

from .compat import PYTHON
from .main_process.rank_variables import compile_source
from .preflight import entry_point, package_of
from .runtime import process


def run(command: list[str]) -> None:
    """`command` is what follows `python`, or a console command with its arguments."""
    sys.argv = command[1:] if command[0] == "-m" else list(command)
    try:
        if command[0] == "-m":
            runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
        elif os.path.isfile(command[0]):
            _run_file(command[0])
        else:
            sys.exit(entry_point(command[0]).load()())
    except SystemExit as error:
        if error.code not in (None, 0):
            raise


def main() -> None:
    """Runs the plain `python` side of `teson launch --check`."""
    from .integrations import reference

    command = reference.prepare(pathlib.Path(sys.argv[1]))
    sys.path.insert(0, "")
    run_launched_scripts_here(package_of(command))
    run(command)


def _run_file(path: str) -> None:
    sys.path[0] = os.path.dirname(os.path.realpath(path))
    linecache.getlines(path)  # as they are now, whatever happens to the file
    if b"RANK" not in (source := pathlib.Path(path).read_bytes()):
        runpy.run_path(path, run_name="__main__")
        return
    module = sys.modules["__main__"] = types.ModuleType("__main__")
    module.__file__ = path
    exec(compile_source(source, path), vars(module))


def run_launched_scripts_here(package: str) -> None:
    """A framework's command starts its training through a launcher, or in a second Python."""

    def start(original: Any, args: Any, *others: Any, **keywords: Any) -> Any:
        is_passed_on = not keywords.keys() & {"stdout", "capture_output", "cwd", "shell"}
        home = getattr(sys.modules.get(package), "__path__", ())
        if not (is_passed_on and _run_here(args, keywords.get("env"), home)):
            return original(args, *others, **keywords)
        return subprocess.CompletedProcess(args, 0) if original.__name__ == "run" else 0

    def become(original: Any, file: str, args: Any, *env: Any) -> None:
        sys.exit(0) if _run_here(args, dict(*env), ()) else original(file, args, *env)

    for name in ("run", "call"):
        PYTHON.wrap(f"subprocess:{name}")(start)
    for name in ("execvp", "execvpe"):
        PYTHON.wrap(f"os:{name}")(become)


def _run_here(words: Any, environment: Any, home: Any) -> bool:
    """`home`: the folders of the command's package, whose files it may run without a launcher."""
    current: Any = sys.modules.get(f"{__package__}.current")
    if not isinstance(words, (list, tuple)) or (process.current and not process.is_main_thread()):
        return False
    if current and current.has_runner() and (current.has_joined() or current.runner().is_local):
        return False
    program, *words = map(os.fsdecode, words)
    if os.path.basename(program).startswith("python") and words[:1] == ["-m"]:
        _, program, *words = words
    if (program := os.path.basename(program)) in ("torchrun", "torch.distributed.run"):
        from torch.distributed.run import get_args_parser

        given = get_args_parser().parse_args(words)
    elif [program, *words[:1]] == ["accelerate", "launch"]:
        from accelerate.commands.launch import launch_command_parser  # type: ignore[import-untyped]

        given = launch_command_parser().parse_args(words[1:])
    elif program.startswith("python") and words and words[0].startswith(tuple(home)):
        given = None
    else:
        return False
    if given:
        words = ["-m"] * given.module + [given.training_script, *given.training_script_args]
        print(f"teson: running {given.training_script} in the workers, without {program}")
    os.environ.update(dict(environment or {}).items() - os.environ.items())
    run(words if words[0] == "-m" else [os.path.realpath(words[0]), *words[1:]])
    return True
