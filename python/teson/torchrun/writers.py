"""Hooks that add precision to saves.py: when the state is exported, when a write ends, and what
native code writes. They also make torch.save and safetensors atomic."""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import shutil
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Callable

from teson.common.file_events import Change, FileEvent, announce, muted
from teson.torchrun import sampling
from teson.torchrun.messages import Local
from teson.torchrun.passes import observer
from teson.torchrun.protection import has_aliases
from teson.torchrun.saves import Content, Saves

_can_rename: dict[int, bool] = {}  # by file system


def begin(saves: Saves, path: object, has_weights: bool = True) -> Callable[[bool], None]:
    """Returns once the controller has recorded the write. Tell the result if it has succeeded."""
    end = None
    if isinstance(path, (str, os.PathLike)):
        name = str(path) if "://" in str(path) else os.path.realpath(path)
        end = saves.observe(saves.begin_write, name, has_weights)
    elif has_weights:
        saves.observe(saves.on_export, Content.WEIGHTS)
    return functools.partial(saves.observe, end) if end else lambda _: None


@contextlib.contextmanager
def writing(saves: Saves, path: object, has_weights: bool = True) -> Iterator[None]:
    end = begin(saves, path, has_weights)
    try:
        yield
    except Exception:  # The script may catch it, and train on.
        end(False)
        raise
    end(True)


def _has_weights(saves: Saves, value: object) -> bool:
    """Whether it holds tensors with the shapes of trained weights; one might match by chance."""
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


def _is_renaming_possible(folder: Path) -> bool:
    """Some mounts of object stores cannot rename, and a checkpoint must not be uploaded twice."""
    device = folder.stat().st_dev
    if device not in _can_rename:
        trial = folder / f".{os.urandom(8).hex()}"
        _can_rename[device] = False
        with contextlib.suppress(OSError):
            trial.touch()
            trial = trial.replace(f"{trial}.renamed")
            _can_rename[device] = True
        with contextlib.suppress(OSError):
            trial.unlink()
    return _can_rename[device]


def _is_disk_full(staged: Path) -> bool:
    """Writers do not tell a full disk or quota from other errors."""
    try:
        staged.parent.mkdir(exist_ok=True)
        with staged.open("ab") as file:
            file.write(os.urandom(1 << 20))
            os.fsync(file.fileno())
    except OSError as error:
        return error.errno in (errno.ENOSPC, errno.EDQUOT)
    return False


def _write_atomically(saves: Saves, target: Path, write: Callable[[Path], None]) -> bool:
    """A kill leaves the old file or the new one. It is staged under its own name, which torch.save
    stores in it. Returns False if there is no room for both."""
    link = saves.link
    folder = target.with_name(f".{link.job['label']}-{link.rank}-{threading.get_native_id()}")
    staged = folder / target.name
    link.send(Local.STAGED, path=str(folder))
    try:
        folder.mkdir()
        write(staged)
        with contextlib.suppress(OSError):
            staged.chmod(target.stat().st_mode)
        with contextlib.suppress(OSError), staged.open("rb") as file:
            os.fsync(file.fileno())
        staged.replace(target)
        return True
    except Exception as error:
        if "No space left" in str(error) or _is_disk_full(staged):
            return False
        raise
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _write(saves: Saves, target: Path, write: Callable[[Path], None]) -> None:
    if saves.snapshots.is_saving():
        return write(target)
    protection = saves.protection
    if has_aliases(target):
        announce(FileEvent(Change.WRITE, str(target)))
        return write(target)
    announce(FileEvent(Change.REPLACE, str(target)))
    with muted():
        is_atomic = os.access(target.parent, os.W_OK) and _is_renaming_possible(target.parent)
        if is_atomic and not protection.saves_in_place:
            if _write_atomically(saves, target, write):
                return
            saves.snapshots.make_room()
            protection.make_room(target.parent)
        if is_atomic:
            with contextlib.suppress(OSError):
                if target.stat().st_nlink > 1:  # A kept version must not be truncated.
                    target.unlink()
        write(target)


def watch_torch(saves: Saves, torch: Any) -> None:
    plain = torch.save

    @functools.wraps(plain)
    def save(obj: Any, f: Any, *args: Any, **keywords: Any) -> None:
        has_weights = bool(saves.observe(_has_weights, saves, obj))
        is_path = isinstance(f, (str, os.PathLike))
        target = Path(os.path.realpath(f)) if is_path else None
        with writing(saves, f if is_path else getattr(f, "name", None), has_weights):
            if target is None or (target.exists() and not target.is_file()):
                plain(obj, f, *args, **keywords)
            elif has_weights or saves.has_exported() or isinstance(obj, Mapping):
                _write(saves, target, lambda path: plain(obj, path, *args, **keywords))
            else:
                announce(FileEvent(Change.WRITE, str(target)))
                plain(obj, f, *args, **keywords)

    def watch_exports(owner: Any, content: Content) -> None:
        plain_state_dict = owner.state_dict
        on_export = observer(saves.link, lambda: saves.observe(saves.on_export, content))

        @functools.wraps(plain_state_dict)
        def state_dict(*args: Any, **keywords: Any) -> Any:
            if not is_compiling() and not keywords.get("prefix"):  # Submodules get one.
                on_export()
            return plain_state_dict(*args, **keywords)

        owner.state_dict = state_dict

    is_compiling = getattr(getattr(torch, "compiler", None), "is_compiling", lambda: False)
    torch.save = torch.serialization.save = save
    watch_exports(torch.nn.Module, Content.WEIGHTS)
    watch_exports(torch.optim.Optimizer, Content.STATE)


def _watch_safetensors(saves: Saves, module: Any) -> None:
    plain = module.save_file

    @functools.wraps(plain)
    def save_file(tensors: Any, filename: Any, *args: Any, **keywords: Any) -> None:
        target = Path(os.path.realpath(filename))
        with writing(saves, filename, bool(saves.observe(_has_weights, saves, tensors))):
            if os.path.islink(filename):  # Its releases differ in whether they follow one.
                plain(tensors, filename, *args, **keywords)
            else:
                _write(saves, target, lambda path: plain(tensors, str(path), *args, **keywords))

    module.save_file = save_file


def _watch_distributed(saves: Saves, module: Any) -> None:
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
            end = begin(saves, path)
            under_way.add(path)

            def finish(future: Any) -> None:
                under_way.discard(path)
                if future is None or future.exception() is None:
                    end(True)

            result = plain(*args, **keywords)
            future = getattr(result, "upload_completion", result)
            if hasattr(future, "exception"):
                future.add_done_callback(finish)
            else:
                finish(None)
            return result

        return save

    for name in ("save", "async_save", "save_state_dict"):
        if hasattr(module, name):
            setattr(module, name, watched(getattr(module, name)))


ADAPTERS = {
    "safetensors.torch": _watch_safetensors,
    "torch.distributed.checkpoint.state_dict_saver": _watch_distributed,
}
