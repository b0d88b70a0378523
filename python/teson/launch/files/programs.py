"""Keeps a program that repeated code starts, such as `rm -rf out`, from changing protected files.

The program does run, since it may only answer a question, or set this host up. The kernel denies
its changes (landlock.py). A program that fails for that reason must not fail the script, so its
status counts only if the same command has also failed where it ran freely.

Without Landlock, a program that may change protected files is skipped. If the script reads its
output, it runs in a guarded block, and stops a restart. So does any that removes a protected file.
"""

from __future__ import annotations

import glob
import hashlib
import inspect
import os
import subprocess
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from teson.common.file_events import muted
from teson.common.journal import commands
from teson.common.own_code import is_scripts_call
from teson.launch import Refusal
from teson.launch.compat import PYTHON, Original
from teson.launch.runtime import process
from teson.launch.runtime.call_site import script_location
from teson.launch.runtime.journals import rollback
from teson.notices import NotChecked, Notice, accepts_changes

from . import landlock


class Confinement(NamedTuple):
    """What a program may change."""

    writable: Callable[[], Iterable[str]]  # returns the paths below which it may do anything
    elsewhere: landlock.Access = landlock.Access.NOTHING
    is_repeat: bool = True  # whether another process runs the program freely
    is_active: Callable[[], bool] = lambda: True
    on_denial: Callable[[], None] = lambda: None
    # Without Landlock: whether a program may change protected files if it names this path.
    is_threatened_at: Callable[[str], bool] | None = None  # None stands for any program.
    # Without Landlock: returns a function that finds the protected files that have gone since.
    watch: Callable[[], Callable[[], list[Path]]] = lambda: list


_confinements: list[Confinement] = []
# Each listener is called before a program runs freely, and with True after it.
listeners: list[Callable[[bool], None]] = []


@contextmanager
def confined(confinement: Confinement) -> Iterator[None]:
    """Confines the programs that the script's own code starts within the block."""
    _confinements.append(confinement)
    try:
        yield
    finally:
        _confinements.remove(confinement)


def _active() -> list[Confinement]:
    return [each for each in _confinements if each.is_active()]


def _tell(has_ended: bool) -> None:
    for listener in listeners:
        listener(has_ended)


@muted()
def _is_threatened(confinement: Confinement, call: dict[str, Any], ignored: str = "") -> bool:
    """`call` has the arguments of Popen."""
    given = call["args"]
    words = [given] if isinstance(given, (str, bytes, os.PathLike)) else given
    words = ["sh", "-c"] * bool(call.get("shell")) + list(map(os.fsdecode, words))
    if confinement.is_threatened_at:
        with suppress(ValueError):  # The shell may take quotes that shlex does not.
            patterns = (path for _, path in commands.paths_in(words, call.get("cwd")))
            paths = (path for each in patterns for path in (each, *glob.glob(each)))
            return any(confinement.is_threatened_at(each) for each in paths if each != ignored)
    return True


def _stop(problem: str) -> None:
    if not accepts_changes():
        remedy = "Start it in job.once(), and begin again with --start-anew"
        process.worker().fail(Refusal(f"{problem}. {remedy}, or give --accept-changes"))


class Programs:
    """Wraps `os.system` and `subprocess.Popen` for the life of the process."""

    def __init__(self, run_dir: str, warn: Callable[[Notice], None]) -> None:
        self._failures = Path(run_dir, "notes/failed_programs").absolute()
        self._warn = warn
        self._warned: set[str] = set()
        self._running = weakref.WeakKeyDictionary[Any, list[Confinement]]()
        self._watches = weakref.WeakKeyDictionary[Any, list[Callable[[], list[Path]]]]()
        PYTHON.wrap("os:system")(self._system)
        PYTHON.wrap("subprocess:Popen.__init__")(self._start)
        PYTHON.wrap("subprocess:Popen.wait")(self._wait)

    def _system(self, original: Original, command: str) -> int:
        if not is_scripts_call():
            return int(original(command))
        if not _active():
            _tell(has_ended=False)
            status = int(original(command))
            self._note(command, has_failed=status != 0)
            return status
        code = subprocess.call(command, shell=True)
        return code << 8 if code > 0 else -code

    def _start(self, original: Original, child: Any, /, *words: object, **options: Any) -> None:
        if not is_scripts_call():
            original(child, *words, **options)
            return
        confinements = self._running[child] = _active()
        if confinements and not landlock.version():
            call = inspect.signature(original).bind(child, *words, **options).arguments
            threatened = [each for each in confinements if _is_threatened(each, call)]
            if threatened and call.get("stdout") != subprocess.PIPE:
                streams = "stdin", "stdout", "stderr", "text", "encoding"
                # The stand-in fails, as a program does whose changes are denied.
                original(child, ["false"], **{x: call[x] for x in streams if x in call})
                child.args = call["args"]
                return
            # Many harmless commands name the working folder, which holds the run's files.
            if any(x.is_threatened_at and _is_threatened(x, call, os.getcwd()) for x in threatened):
                _stop(f"the program at {script_location()} would run again on the run's files")
            with muted():
                self._watches[child] = [each.watch() for each in confinements]
            self._warn_once(
                "starts a program in code that Tesón runs again. This kernel has no Landlock, so "
                "Tesón cannot keep that program from changing files a second time"
            )
            confinements = self._running[child] = []
        if not confinements:
            _tell(has_ended=False)
        self._start_confined(confinements, original, child, *words, **options)

    def _start_confined(
        self, confinements: list[Confinement], start: Original, *words: object, **options: Any
    ) -> None:
        if not confinements:
            start(*words, **options)
            return
        own = options.get("preexec_fn") or (lambda: None)
        first, *others = confinements
        with muted():
            ruleset = landlock.Ruleset(first.writable(), first.elsewhere)

        def prepare() -> None:
            own()
            ruleset.enforce()

        with closing(ruleset):
            self._start_confined(others, start, *words, **options | {"preexec_fn": prepare})

    def _wait(self, original: Original, child: Any, timeout: float | None = None) -> int:
        code = int(original(child, timeout))
        confinements = self._running.pop(child, None)
        lost = [path for find in self._watches.pop(child, ()) for path in find()]
        if lost:
            _stop(f"the program at {script_location()} has run again, and removed '{min(lost)}'")
        if confinements == []:
            self._note(child.args, has_failed=code != 0)
        elif confinements and code > 0:
            if not any(each.is_repeat for each in confinements):
                self._warn_once("has started a program that failed. It may not change files here")
            elif not self._note_of(child.args).exists():
                child.returncode = code = 0
                for each in confinements:
                    each.on_denial()
        return code

    def _note_of(self, command: object) -> Path:
        return self._failures / hashlib.blake2b(repr(command).encode(), digest_size=12).hexdigest()

    @muted()
    def _note(self, command: object, has_failed: bool) -> None:
        _tell(has_ended=True)
        if rollback.current:
            rollback.current.end_program()
        with suppress(OSError):  # The script must not fail for want of a note.
            if has_failed:
                self._failures.mkdir(parents=True, exist_ok=True)
                self._note_of(command).touch()
            else:
                self._note_of(command).unlink()

    def _warn_once(self, problem: str) -> None:
        if (text := f"{script_location()} {problem}") not in self._warned:
            self._warned.add(text)
            self._warn(NotChecked(text))
