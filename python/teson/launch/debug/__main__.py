"""Runs the script in the folder of controller::prepare_debugging, and changes no file."""

from __future__ import annotations

import json
import os
import pdb
import signal
import subprocess
import sys
import traceback
from bdb import BdbQuit
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

from teson.launch import Refusal, worker
from teson.launch.command import run
from teson.launch.files import read_only
from teson.launch.runtime import process


class DebuggedProcess(process.Process):
    """A worker without a controller, whose output goes straight to the terminal."""

    is_debugged = True

    def __init__(self, folder: Path) -> None:
        streams = sys.stdout, sys.stderr
        super().__init__()
        sys.stdout, sys.stderr = streams
        unheard: Any = SimpleNamespace(
            teson_script_still_waiting=lambda: None, teson_script_served=lambda *_: None
        )
        self.library = unheard
        self.settings = json.loads((folder / "settings.json").read_bytes())
        self.replayed_step = sys.maxsize  # which skips saves, and explains no step
        self.is_first_try = self.is_first_worker = True

    def fail(self, error: BaseException) -> NoReturn:
        raise error


def _debug(folder: Path) -> None:
    debugged = process.current = DebuggedProcess(folder)
    for name in worker.LAUNCHER_VARIABLES:
        os.environ.pop(name, None)
    os.environ["TESON_NO_TRACKERS"] = "1"
    worker.adapt(debugged)
    read_only.protect_from_replay(str(folder))

    # These import torch, which must come after its adapters.
    from teson.launch import current

    from .workers import DebuggedWorker

    current.make_workers = DebuggedWorker
    run(debugged.settings["script.command"])


def _status_of_debugging(folder: Path) -> int:
    try:
        _debug(folder)
    except BdbQuit:
        return 1
    except KeyboardInterrupt:
        return 130
    except SystemExit as error:
        print(f"teson: the script has exited with {error.code!r}", file=sys.stderr)
        return 1
    except Refusal as refusal:
        print(f"teson: {refusal}", file=sys.stderr)
        return 2
    except Exception as error:
        traceback.print_exception(type(error), error, process.from_script_on(error))
        pdb.post_mortem(error.__traceback__)
        return 1
    return 0


def main() -> None:
    folder = Path(sys.argv[1])
    # This process will have no right to remove the folder, and may be killed.
    cleaner = subprocess.Popen(
        ["sh", "-c", 'read -r _; rm -rf -- "$0"', folder],
        stdin=subprocess.PIPE,
        start_new_session=True,
    )
    exit_at_once = os._exit  # Python's own exit would unwind the protection of files.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)  # It asks for a checkpoint.
    status = _status_of_debugging(folder)
    process.run_exit_handlers()
    cleaner.communicate(b"\n")
    exit_at_once(status)


if __name__ == "__main__":
    main()
