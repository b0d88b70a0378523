"""Maps Monarch's modules to Tesón's.

`monarch.actor` is `teson.actor` itself, because programs assign to its `unhandled_fault_hook`.
Every other module is a view, which looks up each name in some of Tesón's modules.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import importlib.abc
import importlib.machinery
import sys
import types
from typing import Any

import teson.actor
from teson.actor import unsupported

_ACTORS = ("teson.actor", "teson.actor.actor_mesh")
_SETTINGS = ("teson.actor.compat.settings",)
_JOBS = ("teson.job",)
_BINDINGS = "monarch._rust_bindings.monarch_hyperactor"

# The sources of each view. Programs import public names from the private modules too.
_VIEWS: dict[str, tuple[str, ...]] = {
    "monarch": ("teson.config", "teson.actor.shape"),
    "monarch.actor.concurrent": _ACTORS,
    "monarch.actor_mesh": _ACTORS,
    "monarch.config": ("teson.config",),
    "monarch.job": _JOBS,
    "monarch.job.kubernetes": _JOBS,
    "monarch.proc_mesh": _ACTORS,
    "monarch.rdma": ("teson.rdma",),
    "monarch.spmd": ("teson.spmd",),
    "monarch.tools.network": ("teson.monarch.network",),
    "monarch.utils": ("teson.spmd",),
    "monarch._src.actor.actor_mesh": _ACTORS,
    "monarch._src.actor.bootstrap": _ACTORS,
    "monarch._src.actor.config": _SETTINGS,
    "monarch._src.actor.endpoint": _ACTORS,
    "monarch._src.actor.future": _ACTORS,
    "monarch._src.actor.host_mesh": _ACTORS,
    "monarch._src.actor.proc_mesh": _ACTORS,
    "monarch._src.actor.shape": _ACTORS,
    "monarch._src.actor.supervision": _ACTORS,
    "monarch._src.actor.telemetry": ("teson.actor.compat.telemetry",),
    "monarch._src.job.job": _JOBS,
    "monarch._src.job.job_state": _JOBS,
    "monarch._src.job.kubernetes": _JOBS,
    "monarch._src.job.process": _JOBS,
    "monarch._src.job.slurm": _JOBS,
    "monarch._src.job.telemetry_config": _JOBS,
    "monarch._src.rdma.rdma": ("teson.rdma",),
    "monarch._src.spmd": ("teson.spmd",),
    "monarch._src.spmd.actor": ("teson.spmd",),
    f"{_BINDINGS}.channel": _SETTINGS,
    f"{_BINDINGS}.config": _SETTINGS,
    f"{_BINDINGS}.mailbox": _ACTORS,
    f"{_BINDINGS}.shape": _ACTORS,
    f"{_BINDINGS}.supervision": _ACTORS,
}
# torchft's example and torchforge use this name of older releases.
_RENAMED = {"setup_env_for_distributed": "setup_torch_elastic_env_async"}


def install() -> None:
    """Fills the package `monarch`, which is being imported."""
    package = sys.modules["monarch"]
    _make_view(package)
    sys.modules["monarch.actor"] = vars(package)["actor"] = teson.actor
    sys.meta_path.insert(0, _Importer())


class _Importer(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if not name.startswith("monarch."):
            return None
        if _is_provided(name):
            return importlib.machinery.ModuleSpec(name, self, is_package=True)
        raise ModuleNotFoundError(unsupported.explain_module(name), name=name)

    def exec_module(self, module: types.ModuleType) -> None:
        _make_view(module)


def _is_provided(module: str) -> bool:
    """Returns whether the module is a view, or a package above a view."""
    return any(f"{view}.".startswith(f"{module}.") for view in _VIEWS)


def _make_view(module: types.ModuleType) -> None:
    sources = [importlib.import_module(source) for source in _VIEWS.get(module.__name__, ())]
    vars(module)["__getattr__"] = functools.partial(_look_up, module.__name__, sources)


def _look_up(view: str, sources: list[types.ModuleType], name: str) -> Any:
    if _is_provided(f"{view}.{name}"):
        return importlib.import_module(f"{view}.{name}")
    name = _RENAMED.get(name, name)
    if name == "__all__" or not name.startswith("__"):
        for source in sources:
            with contextlib.suppress(AttributeError):
                return getattr(source, name)
    # An import statement would replace the text of an AttributeError.
    raise unsupported.missing(view, name, ImportError)
