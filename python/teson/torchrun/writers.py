"""Hooks on `state_dict`, `torch.save`, safetensors and torch.distributed.checkpoint.

The hooks tell saves.py what file events cannot: when the state is exported, when a write ends, and
what native code writes. The hooks also make `torch.save` and safetensors atomic for checkpoints.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from teson.common.dependency import Original
from teson.common.file_events import Change, FileEvent, announce, muted
from teson.common.own_code import is_scripts_call
from teson.torchrun import messages, patches, sampling
from teson.torchrun.passes import observer
from teson.torchrun.saves import Content, Saves


def begin(saves: Saves, path: object, has_weights: bool = True) -> Callable[[bool], None] | None:
    """Waits until the controller has recorded a write that is about to begin.

    Returns a function to call at the end with whether the write has succeeded, or None if the write
    belongs to no checkpoint.
    """
    end = None
    if isinstance(path, (str, os.PathLike)):
        name = str(path) if "://" in str(path) else os.path.realpath(path)
        end = saves.observe(saves.begin_write, name, has_weights)
    elif has_weights:
        saves.observe(saves.on_export, Content.WEIGHTS)
    return functools.partial(saves.observe, end) if end else None


@contextlib.contextmanager
def writing(
    saves: Saves, path: object, has_weights: bool = True
) -> Iterator[Callable[[], None] | None]:
    """Reports the start and end of a write.

    Yields None if the write belongs to no checkpoint, or else a function to report its end early.
    """
    end = begin(saves, path, has_weights)
    if end is None:
        yield None
        return
    try:
        yield functools.partial(end, False)
    except Exception:  # The script may catch the error, and train on.
        end(False)
        raise
    end(True)


def _has_weights(saves: Saves, value: object) -> bool:
    """Whether `value` has tensors of two trained parameters' shapes. One might match by chance."""
    import torch

    parts = value if isinstance(value, (list, tuple)) else [value]
    if not any(isinstance(part, (Mapping, torch.nn.Module, torch.nn.Parameter)) for part in parts):
        return False  # Tensors alone are samples or logs.
    trained = {each.shape for each in saves.steps.parameters()}
    found = set()
    for leaf in sampling.leaves(value):
        tensors = leaf.parameters() if isinstance(leaf, torch.nn.Module) else [leaf]
        found |= {each.shape for each in tensors if isinstance(each, torch.Tensor)}
    return bool(trained) and len(found & trained) >= min(2, len(trained))


def _has_optimizer(state: object) -> bool:
    """Whether a state dict holds an optimizer, whose own `state_dict` may only return a cache."""
    from torch.optim import Optimizer

    return isinstance(state, Mapping) and any(
        isinstance(each, Optimizer) for each in state.values()
    )


def _is_disk_full(error: Exception, folder: Path) -> bool:
    """Tries a write in `folder`, since `torch.save` reports a full disk like any other error."""
    if "No space left" in str(error) or os.strerror(errno.EDQUOT) in str(error):
        return True
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            file.write(os.urandom(1 << 20))
            os.fsync(file.fileno())
    except OSError as refusal:
        return refusal.errno in (errno.ENOSPC, errno.EDQUOT)
    return False


def _write_atomically(
    saves: Saves,
    staged: Path,
    target: Path,
    write: Callable[[Any], None],
    report_end: Callable[[], None],
) -> bool:
    """Writes to `staged` and renames that file, so a kill leaves the old or the new `target`.

    Returns False if the disk has no room for both files.
    """
    try:
        staged.parent.mkdir(parents=True)
        write(str(staged))
        with contextlib.suppress(OSError), staged.open("rb") as file:
            old = target.stat()  # A new file needs none of this.
            os.fsync(file.fileno())
            staged.chmod(old.st_mode)
            os.chown(staged, -1, old.st_gid)
        report_end()  # A kill just after the rename must not make the checkpoint seem unwritten.
        try:
            staged.replace(target)
        except OSError:  # The folders have different quotas, or the mount cannot rename.
            saves.protection.can_rename = False
            target.unlink(missing_ok=True)
            shutil.copy(staged, target)
        return True
    except Exception as error:
        if _is_disk_full(error, staged.parent):
            return False
        raise
    finally:
        shutil.rmtree(staged.parent, ignore_errors=True)


def _write_in_place(saves: Saves, path: Any, target: Path, write: Callable[[Any], None]) -> bool:
    """Writes straight to `path`. Returns False if the disk is full, but raises in a snapshot."""
    try:
        write(path)
        return True
    except Exception as error:
        if not saves.snapshots.is_saving() and _is_disk_full(error, target.parent):
            return False
        raise


def _write(saves: Saves, value: object, path: Any, write: Callable[[Any], None]) -> None:
    """Stores `value` at `path`, atomically if it is a checkpoint, and in place if the disk is full.

    `write` is the library's own function, and takes the path to write to.
    """
    has_weights = bool(saves.observe(_has_weights, saves, value))
    with writing(saves, path, has_weights) as report_end:
        target = Path(os.path.realpath(path))
        is_new = not target.exists()
        if not is_new and not target.is_file():
            return write(path)
        folder = report_end and saves.observe(saves.protection.staging_folder, target)
        announce(FileEvent(Change.REPLACE if folder or is_new else Change.WRITE, str(target)))
        with muted():
            if report_end and folder:
                link = saves.link
                folder /= f".staged-{link.job.label}-{link.rank}-{threading.get_native_id()}"
                link.send(messages.Staged(str(folder)))
                # torch.save stores the file's name in the file.
                if _write_atomically(saves, folder / Path(path).name, target, write, report_end):
                    return
            elif _write_in_place(saves, path, target, write):
                return
            saves.snapshots.make_room()
            saves.protection.make_room(target.parent)
            if folder and target.exists() and target.stat().st_nlink > 1:
                target.unlink()  # A kept version must not be truncated.
            write(path)


def watch_torch(saves: Saves, torch: Any) -> None:
    @patches.SAVES.wrap("torch.serialization:save")
    def save(plain: Original, obj: Any, f: Any, *args: Any, **keywords: Any) -> None:
        if saves.is_idle():
            plain(obj, f, *args, **keywords)
        elif isinstance(f, (str, os.PathLike)):
            _write(saves, obj, f, lambda path: plain(obj, path, *args, **keywords))
        else:
            has_weights = bool(saves.observe(_has_weights, saves, obj))
            with writing(saves, getattr(f, "name", None), has_weights):
                plain(obj, f, *args, **keywords)

    def watch_exports(method: str, content: Content) -> None:
        plain_state_dict = patches.SAVES.original(method)
        on_export = observer(saves.link, lambda: saves.observe(saves.on_export, content))

        @functools.wraps(plain_state_dict)
        def state_dict(*args: Any, **keywords: Any) -> Any:
            if not is_compiling() and not keywords.get("prefix"):  # Submodules get a prefix.
                on_export()
            return plain_state_dict(*args, **keywords)

        patches.SAVES.replace(method, state_dict)

    is_compiling = getattr(getattr(torch, "compiler", None), "is_compiling", lambda: False)
    patches.SAVES.replace("torch:save", torch.serialization.save)
    watch_exports("torch.nn:Module.state_dict", Content.WEIGHTS)
    watch_exports("torch.optim:Optimizer.state_dict", Content.STATE)


def _watch_safetensors(saves: Saves, _: object) -> None:
    @patches.SAFETENSORS.wrap("safetensors.torch:load_file")
    def load_file(plain: Original, filename: Any, *args: Any, **keywords: Any) -> Any:
        saves.protection.loaded.add(filename)
        return plain(filename, *args, **keywords)

    @patches.SAFETENSORS.wrap("safetensors.torch:save_file")
    def save_file(
        plain: Original, tensors: Any, filename: Any, *args: Any, **keywords: Any
    ) -> None:
        if saves.is_idle():
            plain(tensors, filename, *args, **keywords)
        elif os.path.islink(filename):  # Only some releases of safetensors follow a link.
            with writing(saves, filename, bool(saves.observe(_has_weights, saves, tensors))):
                plain(tensors, filename, *args, **keywords)
        else:
            _write(saves, tensors, filename, lambda path: plain(tensors, path, *args, **keywords))


def _watch_distributed(saves: Saves, module: Any) -> None:
    under_way: set[str] = set()  # async_save calls save on another thread.

    def save(plain: Original, *args: Any, **keywords: Any) -> Any:
        writer = args[1] if len(args) > 1 else keywords.get("storage_writer")
        path = str(keywords.get("checkpoint_id") or getattr(writer, "path", ""))
        if not path or (
            path in under_way and threading.current_thread() is not threading.main_thread()
        ):
            return plain(*args, **keywords)
        if _has_optimizer(args[0] if args else keywords.get("state_dict")):
            saves.observe(saves.on_export, Content.STATE)
        end = begin(saves, path)
        under_way.add(path)

        def finish(future: Any) -> None:
            under_way.discard(path)
            if end and (future is None or future.exception() is None):
                end(True)

        result = plain(*args, **keywords)
        future: Any = getattr(result, "upload_completion", result)
        if hasattr(future, "exception"):
            future.add_done_callback(finish)
        else:
            finish(None)
        return result

    for name in ("save", "async_save", "save_state_dict"):
        if hasattr(module, name):
            patches.SAVES.wrap(f"{module.__name__}:{name}")(save)


def _watch_databases(saves: Saves, _: object) -> None:
    from teson.common.journal import connections

    @patches.SQLITE.wrap("sqlite3:connect")
    def connect(plain: Original, database: Any, *args: Any, **keywords: Any) -> Any:
        # A library's database, such as a tracker's, may serve other jobs too.
        if is_scripts_call() and connections.path_of(database, args, keywords):
            keywords["factory"] = connections.Connection
        return plain(database, *args, **keywords)


ADAPTERS = {
    "sqlite3": _watch_databases,
    "safetensors.torch": _watch_safetensors,
    "torch.distributed.checkpoint.state_dict_saver": _watch_distributed,
}
