"""Adapts torch to `teson launch`: determinism, DataLoaders, saving, clipping and sharding.

`adapt` runs at the end of `import torch`. Any of Tesón's modules may have begun that import, and is
then only half initialized. So modules that need torch are imported within the functions.
"""

from __future__ import annotations

import functools
import os
import shutil
import tempfile
from collections.abc import Iterable
from pathlib import Path
from traceback import walk_stack
from typing import TYPE_CHECKING, Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from teson.common.replacing import replacing
from teson.common.vector_math import choose_vector_kernels
from teson.launch import NEVER_JOINED, Unsupported
from teson.launch.compat import SPLIT_TORCH, TORCH, TORCH_SHARDED, Dependency, Original
from teson.launch.files.native_writes import path_to_read, write_natively
from teson.launch.main_process.guards import plain
from teson.launch.runtime import process
from teson.launch.state.values import tensor_bytes

from .ranks import adapt_distributed

if TYPE_CHECKING:
    from torch.utils.data import DataLoader


def adapt(seed: int, is_sharded: bool) -> None:
    """Seeds torch, makes it deterministic, and refuses training that bypasses the job."""
    TORCH.check()
    choose_vector_kernels(torch)
    torch.manual_seed(seed)
    if process.is_deterministic():
        # The public function also imports the compiler, which takes seconds.
        os.environ["TORCHINDUCTOR_DETERMINISTIC"] = "1"
        torch._C._set_deterministic_algorithms(True)
    torch._C._set_deterministic_fill_uninitialized_memory(False)
    # The check follows the step, since an optimizer's closure may call the job.
    register_optimizer_step_post_hook(_check_optimizer)
    TORCH.replace("torch.distributed:init_process_group", _refuse_process_group)
    if torch.distributed.is_available():
        adapt_distributed()
    # A parametrization sets a weight to itself, and peft registers one in each pass of experts.
    TORCH.wrap("torch.nn.utils.parametrize:_maybe_set")(
        lambda assign, weight, value: weight is value or assign(weight, value)
    )
    journal_loaders(TORCH, "torch.utils.data:DataLoader")
    adapt_saving()
    _adapt_profiler()
    clip_by_expert()
    if is_sharded:
        _adapt_to_shards()
    if process.current and process.current.split_degree > 1:
        # The tokens are split between the blocks, so each block is a graph of its own.
        SPLIT_TORCH.wrap("torch:compile")(
            lambda compile_, *others, **keywords: compile_(
                *others, **keywords | {"fullgraph": False}
            )
        )


def adapt_saving() -> None:
    TORCH.wrap("torch:save")(_save)
    TORCH.wrap("torch:load")(_load)


def _adapt_profiler() -> None:
    """Lets the script's own profiler run, and write its trace although other workers do too."""

    @TORCH.wrap("torch.autograd.profiler:profile.__init__")
    def initialize(original: Original, /, *arguments: object, **keywords: object) -> None:
        from teson.launch.profiling import recorder

        recorder.current.yield_to_script()
        original(*arguments, **keywords)

    @TORCH.wrap("torch.autograd.profiler:profile.__exit__")
    def leave(original: Original, /, *arguments: object) -> object:
        from teson.launch.profiling import recorder

        recorder.current.has_rival = False
        return original(*arguments)

    if process.current and process.current.has_peers:
        TORCH.wrap("torch.profiler:profile.export_chrome_trace")(_export_trace)


def _export_trace(
    export: Original, profiler: object, path: str, *others: object, **keywords: object
) -> None:
    """torch would write to a temporary name that is the same on all workers."""
    with tempfile.TemporaryDirectory() as folder:
        own = os.path.join(folder, os.path.basename(path))
        export(profiler, own, *others, **keywords)
        with open(own, "rb") as source, replacing(Path(path), is_shared=True) as target:
            shutil.copyfileobj(source, target)


def _save(original: Original, obj: object, f: Any, *others: object, **keywords: object) -> None:
    """Wraps `torch.save`. The parameters keep torch's names, since a script may pass keywords."""

    def write(file: object) -> None:
        original(plain(obj), file, *others, **keywords)

    write_natively(f, write, lambda: tensor_bytes(obj))


def _load(original: Original, f: object, *others: object, **keywords: object) -> object:
    """Lets `torch.load` find a private copy. With `mmap`, `torch.load` bypasses Python's `open`."""
    return original(path_to_read(f), *others, **keywords)


def journal_loaders(library: Dependency, path: str) -> None:
    """Patches the loader class at `path`, to journal the loaders that all workers make and read."""
    iterate = library.original(f"{path}.__iter__")

    def is_shared() -> bool:
        """Whether all workers run the calling code."""
        from teson.launch import current

        is_main = process.is_main_thread()
        return is_main and not (current.has_runner() and current.runner().is_local)

    @library.wrap(f"{path}.__init__")
    def initialize(
        original: Original, loader: DataLoader[object], /, *arguments: object, **keywords: object
    ) -> None:
        from teson.launch import current
        from teson.launch.data.loaders import LoaderJournal

        original(loader, *arguments, **keywords)
        if is_shared():
            place = current.runner().script.position.place() if current.has_runner() else (0,)
            LoaderJournal(loader, iterate, place)

    @library.wrap(f"{path}.__iter__")
    def begin_pass(original: Original, loader: DataLoader[object]) -> object:
        from teson.launch import current
        from teson.launch.data.loaders import journal_of

        journal = journal_of(loader)
        if journal is None:
            return original(loader)
        if not is_shared():
            return journal.starter.start()
        if not current.has_runner():
            return journal.begin_pass((0,), None)
        return current.runner().script.surroundings.sources.begin_pass(journal)


@functools.cache
def clip_by_expert() -> None:
    """Makes gradient clipping take the norm of fused experts one expert at a time.

    The norm of the whole tensor would need a gather, or else depend on how the tensor is sliced."""
    for path in ("torch.nn.utils.clip_grad:_get_total_norm", "torch.nn.utils:get_total_norm"):
        TORCH.wrap(path)(_total_norm)


def _total_norm(
    total_norm: Original,
    tensors: Iterable[torch.Tensor],
    norm_type: float = 2.0,
    *others: object,
    **keywords: object,
) -> object:
    from teson.launch.step.expert_routing import expert_weights, norms_by_expert

    if gradients := {weight.grad for weight in expert_weights()}:
        tensors = [tensors] if isinstance(tensors, torch.Tensor) else list(tensors)
        norms = norms_by_expert([each for each in tensors if each in gradients], float(norm_type))
        tensors = [each for each in tensors if each not in gradients] + norms
    return total_norm(tensors, norm_type, *others, **keywords)


def _refuse_process_group(*_: object, **__: object) -> None:
    raise Unsupported(
        "the script calls torch.distributed.init_process_group(), but `teson launch` takes a "
        "script for one process; leave that out, and DDP with it"
    )


def _check_optimizer(optimizer: torch.optim.Optimizer, *_: object) -> None:
    """Runs after each optimizer step. Raises Unsupported if the script has not used the job."""
    from teson.launch import current

    if not current.has_runner() or current.runner().is_unused:
        loops = ("lightning", "pytorch_lightning", "accelerate")
        stack = {frame.f_globals.get("__name__", "").split(".")[0] for frame, _ in walk_stack(None)}
        who = next((f" through {name}" for name in loops if name in stack), "")
        raise Unsupported(f"the script steps an optimizer{who}, but {NEVER_JOINED}")
    current.runner().check_optimizer(optimizer)


def _adapt_to_shards() -> None:
    """Shards parameters as modules register them, so that no worker holds the whole model."""
    TORCH_SHARDED.check()
    from torch.optim.optimizer import _foreach_supported_types as of_optimizers
    from torch.utils._foreach_utils import _foreach_supported_types as of_clipping

    from teson.launch.tensor.sharded_tensor import ShardedTensor

    def registered(_module: torch.nn.Module, _name: str, parameter: torch.nn.Parameter) -> None:
        from teson.launch import current

        if process.is_main_thread():
            sharding = current.runner().sharding
            assert sharding is not None
            sharding.shard_on_creation(parameter)

    torch.nn.modules.module.register_module_parameter_registration_hook(registered)
    torch.autograd.set_multithreading_enabled(False)  # Only the main thread can gather weights.
    # With these entries, optimizers and clipping choose the same kernels as for ordinary tensors.
    of_optimizers.append(ShardedTensor)
    of_clipping.append(ShardedTensor)
