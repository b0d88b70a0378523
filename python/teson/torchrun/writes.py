"""Tells the controller when a rank writes a checkpoint, and makes torch.save atomic."""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Callable

from teson.torchrun.probe import Probe

_STARTED = time.time()


def begin(probe: Probe, path: Any) -> Callable[[], None]:
    """Returns once the controller has recorded the write. Call the result if that has succeeded."""
    link, step = probe.link, probe.steps
    if (
        step == 0
        or link.is_forked
        or probe.ignores_writes
        or not isinstance(path, (str, os.PathLike))
    ):
        return lambda: None
    path = str(path) if "://" in str(path) else os.path.realpath(path)
    is_between_steps = threading.current_thread() is threading.main_thread()
    state = (is_between_steps and probe.guarded(probe.state)) or {"weights": 0, "optimizer": 0}
    link.send("write", step=step, stage=probe.stage, paths=[path], **state)
    link.may_write.acquire()
    return lambda: link.send("written", step=step)


def _keep_foreign(probe: Probe, target: Path) -> None:
    """--resume is left out until this run has saved, so a file from before was perhaps not read."""
    job = probe.link.job
    with contextlib.suppress(OSError):
        changed = target.stat().st_mtime
        if job["options"]["resume"] and not job["saves"] and changed < _STARTED:
            copy = target.with_name(f".{target.name}.of-{int(changed)}")
            os.link(target, copy)
            text = f"this run began without --resume, so the earlier '{target}' is kept as '{copy}'"
            probe.link.send("warning", text=text)


def _replace(probe: Probe, target: Path, write: Callable[[Path], None]) -> None:
    """A kill leaves the old file or the new one."""
    link = probe.link
    mark = f"{link.job['session'] % 2**32:x}-{link.job['attempt']}"
    staged = target.with_name(
        f".{mark}-{link.job['rank']}-{threading.get_native_id()}{target.suffix or '.tmp'}"
    )
    if not link.accepted.is_set():  # The node puts it back unless the resume is right.
        copy = target.with_name(f".{target.name}.before-{mark}")
        with contextlib.suppress(FileExistsError, FileNotFoundError):
            try:
                os.link(target, copy)
            except OSError:  # This file system has no hard links, or another rank was first.
                with target.open("rb") as old, copy.open("xb") as new:
                    shutil.copyfileobj(old, new)
            link.send("original", path=str(target), copy=str(copy))
    _keep_foreign(probe, target)
    link.send("staged", path=str(staged))
    try:
        if target.exists():
            with contextlib.suppress(OSError):
                staged.touch(target.stat().st_mode)
        write(staged)
        try:
            with staged.open("rb") as file:
                os.fsync(file.fileno())
            staged.replace(target)
        except OSError:  # Some mounts of object stores cannot rename.
            write(target)
    finally:
        with contextlib.suppress(OSError):
            staged.unlink()


def watch_torch(probe: Probe, torch: Any) -> None:
    plain = torch.save

    @functools.wraps(plain)
    def save(obj: Any, f: Any, *args: Any, **keywords: Any) -> None:
        is_path = isinstance(f, (str, os.PathLike))
        parts = obj if isinstance(obj, (list, tuple)) else [obj]
        if not any(isinstance(part, (Mapping, torch.nn.Module)) for part in parts):
            plain(obj, f, *args, **keywords)  # Tensors alone are samples or logs.
            return
        end = begin(probe, f if is_path else getattr(f, "name", None))
        target = Path(os.path.realpath(f)) if is_path else None
        if (
            target
            and os.access(target.parent, os.W_OK)
            and (target.is_file() or not target.exists())
        ):
            _replace(probe, target, lambda path: plain(obj, path, *args, **keywords))
        else:
            plain(obj, f, *args, **keywords)
        end()

    torch.save = torch.serialization.save = save


def _watch_safetensors(probe: Probe, module: Any) -> None:
    plain = module.save_file

    @functools.wraps(plain)
    def save_file(tensors: Any, filename: Any, *args: Any, **keywords: Any) -> None:
        end = begin(probe, filename)
        plain(tensors, filename, *args, **keywords)
        end()

    module.save_file = save_file


def _watch_distributed(probe: Probe, module: Any) -> None:
    under_way: set[str] = set()  # async_save calls save on another thread.

    def watched(plain: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(plain)
        def save(*args: Any, **keywords: Any) -> Any:
            writer = args[1] if len(args) > 1 else keywords.get("storage_writer")
            path = str(keywords.get("checkpoint_id") or getattr(writer, "path", ""))
            if not path or (
                path in under_way and threading.current_thread() is not threading.main_thread()
            ):
                return plain(*args, **keywords)
            end = begin(probe, path)
            under_way.add(path)

            def finish(future: Any) -> None:
                under_way.discard(path)
                if future is None or future.exception() is None:
                    end()

            result = plain(*args, **keywords)
            future = getattr(result, "upload_completion", result)
            future.add_done_callback(finish) if hasattr(future, "exception") else finish(None)
            return result

        return save

    for name in ("save", "async_save", "save_state_dict"):
        if hasattr(module, name):
            setattr(module, name, watched(getattr(module, name)))


ADAPTERS = {
    "safetensors.torch": _watch_safetensors,
    "torch.distributed.checkpoint.state_dict_saver": _watch_distributed,
}
