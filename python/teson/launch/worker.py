"""`python -m teson.launch.worker`: runs a user's script as one worker of `teson launch`."""

from __future__ import annotations

import contextlib
import functools
import gc
import json
import os
import signal
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

from teson import notices
from teson.common import file_events
from teson.common.audit_events import on_audit_event
from teson.common.journal import commands
from teson.common.own_code import is_scripts_call
from teson.common.script_copy import current_script

from . import NEVER_JOINED, Refusal, compat, origin, standby
from .command import run_launched_scripts_here, run_on_large_stack
from .files import appends, programs, read_only, repeats, results
from .files.interception import intercepting
from .files.one_writer import writer
from .files.unshared import is_own_entry
from .integrations.gpu.libraries import adapt_gpu_libraries
from .integrations.imports import adapt_libraries
from .main_process import rank_variables
from .main_process.common_lines import CommonLines
from .preflight import package_of
from .runtime import notes, process
from .runtime.gpu_choice import no_gpu_yet, show_one_gpu
from .runtime.journals import blocks, first_blocks, lost_writes, recording, rollback
from .runtime.settings import watch_job_files

# With any of these variables, Accelerate would start a process group of its own.
LAUNCHER_VARIABLES = (
    *("WORLD_SIZE", "LOCAL_WORLD_SIZE", "RANK", "LOCAL_RANK", "PMI_SIZE", "PMI_RANK"),
    *("OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK", "MV2_COMM_WORLD_SIZE"),
)
_for_life = contextlib.ExitStack()


def _finish() -> None:
    """Ends the job after the script's threads and exit handlers, which may still write results."""
    threading._shutdown()  # type: ignore[attr-defined]
    process.run_exit_handlers()
    gc.collect()  # The collection closes the files that the script has left open.
    _end_job()


def _end_job() -> None:
    """Reports the script's end. Raises Refusal if the script has never joined the job."""
    process.worker().output.end_lines()
    current: Any = sys.modules.get(f"{__package__}.current")
    if not current or not current.has_joined():
        raise Refusal(f"the script has ended, but {NEVER_JOINED}")
    workers = current.runner().workers
    if workers.leads and (lost := lost_writes.remaining()):
        workers.stop_unless_accepted(
            f"the training has ended, but the main process had died while it wrote {lost}, and "
            "nothing has written that since. job.once() lets another worker repeat such a write"
        )
    process.worker().end_listeners.add(functools.partial(_check_saves, workers))
    current.runner().end()


def _check_saves(workers: Any) -> None:
    if damaged := lost_writes.damaged():
        workers.stop_unless_accepted(
            f"the training has ended, but a worker has died while it wrote {damaged}, "
            "which may be damaged. Repeat the command to write it again from the last checkpoint, "
            "and put the write under `if rank == 0:` or into job.once()"
        )


def _follow_exit(worker: process.Process) -> None:
    """Ends the job also on os._exit(0), which some scripts use to get past a library's threads."""

    @compat.PYTHON.wrap("os:_exit")
    def end_and_exit(exit_at_once: Callable[[int], NoReturn], status: int) -> NoReturn:
        if status == 0 and os.getpid() == worker.pid:
            _end_job()
        exit_at_once(status)


def adapt(worker: process.Process) -> None:
    """Installs all patches. A library's patches take effect when the library is imported."""
    settings = worker.settings
    compat.PYTHON.check()
    if settings["train.device"] == "cuda":
        adapt_gpu_libraries()
    adapt_libraries(settings["train.seed"], worker.shards > 1)
    _follow_exit(worker)
    writer.adapt_tempfile()
    package = package_of(_command(worker))
    rank_variables.install(package)
    run_launched_scripts_here(package)


@functools.cache
def _command(worker: process.Process) -> list[str]:
    script, *arguments = worker.settings["script.command"]
    return [current_script(script, worker.settings["run_dir"]), *arguments]


def _stand_by(worker: process.Process) -> None:
    """Does the script's imports, and waits until this process is to replace a worker.

    An error ends this process, and a replacement then does its own imports."""
    with no_gpu_yet(worker):
        adapt(worker)
        standby.import_ahead(_command(worker), worker.library.teson_script_host_memory())
    standby.wait_for_rank()
    _command.cache_clear()


def _record_changes(worker: process.Process) -> None:
    """Sets the journals up. They listen before the writer, which releases their hard links."""
    run_dir = os.path.realpath(worker.settings["run_dir"])
    own = writer.current = writer.Writer(run_dir, worker.warn, worker.count, worker.shards > 1)
    own.on_lost_write = lost_writes.add
    select = functools.partial(recording.repeated_part, is_unshared=own.is_unshared)
    rollback.current = rollback.Rollback(run_dir, worker.settings["checkpoint.dir"], select)
    file_events.listen(rollback.current.note, wants_details=True)
    on_audit_event("os.utime", rollback.current.note_touch)
    blocks.current = blocks.BlockJournals(run_dir, select)
    if worker.has_peers:
        file_events.listen(blocks.current.note, wants_details=True)
    is_ours = functools.partial(is_own_entry, run_dir=run_dir)
    file_events.listen(functools.partial(first_blocks.note, is_ours), wants_details=True)
    own.listen()
    programs.listeners.append(own.undiverted.on_program)
    commands.announce_programs(is_scripts_call)
    in_os: dict[str, compat.Original] = {"write": own.write_descriptor}
    if worker.has_peers:
        in_os |= dict.fromkeys(("rename", "replace"), own.unguarded.rename)
        in_os["mkdir"] = own.undiverted.make_folder
    _for_life.enter_context(intercepting(own.open_file, None, **in_os))
    # A replicated actor diverts its logs itself (serving/appends.py).
    if worker.has_peers and not worker.serves_calls:
        own.on_append = CommonLines(run_dir).watch


def _protect_files(worker: process.Process) -> None:
    """Decides what becomes of the script's changes to files, before its first line runs."""
    run_dir = worker.settings["run_dir"]
    programs.Programs(run_dir, worker.warn)
    if worker.replayed_step:
        read_only.protect_from_replay(run_dir)
        return
    if any(origin.ancestors(run_dir)):
        file_events.listen(origin.AncestorsFiles(run_dir).note)
    # Each protection outlasts those after it.
    _record_changes(worker)
    if process.CHECKED_EPOCH_STEPS:
        read_only.CheckedFiles(run_dir)
    results.current = results.Results(run_dir, not worker.is_first_try)
    worker.is_restarting = results.current.is_repeating
    file_events.listen(appends.current.note)


def main() -> None:
    """Attaches to the controller, runs the script, and reports how it has ended.

    The GPU is chosen and the files are protected before the script's first line, since an import
    may already use the one and write the other."""
    worker = process.current = process.Process()
    for name in LAUNCHER_VARIABLES:
        os.environ.pop(name, None)
    if standby_settings := os.environ.pop("TESON_STANDBY", None):
        worker.settings = json.loads(standby_settings)
        _stand_by(worker)
    worker.attach()
    notices.deliver = notes.show_once

    # A worker leaves SIGTERM to the controller, but the script's children must not ignore it.
    signal.signal(signal.SIGTERM, lambda *_: None)
    signal.siginterrupt(signal.SIGTERM, False)
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))

    try:
        show_one_gpu(worker)
        notes.begin_startup()
        if not standby_settings:
            adapt(worker)
        _protect_files(worker)
        command = worker.settings["script.command"] = _command(worker)
        if process.CHECKED_EPOCH_STEPS:  # integrations/reference.py reads this file.
            Path(worker.settings["run_dir"], "settings.json").write_text(
                json.dumps(worker.settings)
            )
        watch_job_files(command, is_output=repeats.is_spared)
        run_on_large_stack(command)
        if os.getpid() == worker.pid:  # A child that the script has forked must not end the job.
            _finish()
    except BaseException as error:
        if os.getpid() != worker.pid:
            raise
        worker.fail(error)


if __name__ == "__main__":
    main()
