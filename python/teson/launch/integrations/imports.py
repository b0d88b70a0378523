"""Adapts each library when the script imports it, since a script may first set `os.environ`."""

from __future__ import annotations

import importlib
import random
from collections.abc import Callable
from typing import Any

from teson.common.dependency import Original
from teson.common.file_events import muted
from teson.common.imports import AfterImport
from teson.launch.compat import (
    HTTPX,
    HTTPX2,
    PEFT,
    PRETRAINED,
    PYARROW_WRITERS,
    PYTHON,
    RANKS,
    TORCH_WRITERS,
    TORCHDATA,
    URLLIB3,
)
from teson.launch.state.secrets import note_response

_SAVING = "transformers.pretrained.save_on_leader"


def adapter(name: str, *arguments: object) -> Callable[[Any], None]:
    """Returns a hook that imports and calls `name`, a "module.function" of this package."""
    module, _, function = f"{__package__}.{name}".rpartition(".")
    return lambda _: getattr(importlib.import_module(module), function)(*arguments)


def _find_temporary_folder(original: Original, *candidates: object) -> object:
    """tempfile writes a probe while it holds its lock, which an observer of files would need."""
    with muted():
        return original(*candidates)


def adapt_writers(is_sharded: bool) -> None:
    """Adapts the libraries that write files without Python's `open`."""
    PYTHON.wrap("tempfile:_get_default_tempdir")(_find_temporary_folder)
    hooks = {
        "h5py": adapter("hdf5.adapt"),
        "mmap": adapter("mapped_files.adapt"),
        "numpy": adapter("numpy.adapt"),
        "safetensors.torch": adapter("safetensors.adapt", is_sharded),
        "sqlite3": adapter("sqlite.adapt"),
    }
    for library in (PYARROW_WRITERS, TORCH_WRITERS):
        for module in {owner.partition(":")[0] for owner in library.names}:
            hooks[module] = adapter("native_writers.adapt", library, module)
    AfterImport(hooks)


def adapt_libraries(seed: int, is_sharded: bool) -> None:
    """Installs all integrations. A script that sets no seed gets the run's on all workers."""
    random.seed(seed)
    adapt_writers(is_sharded)
    PYTHON.wrap("http.client:HTTPResponse.read")(note_response)
    hooks = {
        "httpx": lambda _: HTTPX.wrap("httpx:Response.read")(note_response),
        "httpx2": lambda _: HTTPX2.wrap("httpx2:Response.read")(note_response),
        # urllib3 decompresses responses and joins chunks for requests and botocore.
        "urllib3": lambda _: URLLIB3.wrap("urllib3.response:HTTPResponse._decode")(note_response),
        "numpy.random": lambda module: module.seed(seed & 0xFFFFFFFF),
        "torch": adapter("torch.adapt", seed, is_sharded),
        "torch._dynamo": adapter("dynamo.adapt", is_sharded),
        "transformers.trainer": adapter("transformers.subclassing.adapt"),
        "transformers.modeling_utils": adapter("transformers.pretrained.adapt_models", is_sharded),
        "transformers.tokenization_utils_base": adapter(
            _SAVING, PRETRAINED, "transformers.tokenization_utils_base:PreTrainedTokenizerBase"
        ),
        "transformers.processing_utils": adapter(
            _SAVING, PRETRAINED, "transformers.processing_utils:ProcessorMixin"
        ),
        "transformers.training_args": adapter("transformers.sharding_settings.adapt"),
        **{name: adapter(f"trackers.adapt_{name}") for name in ("wandb", "mlflow", "trackio")},
        "accelerate.accelerator": adapter("accelerate.adapt"),
        "yaml.representer": adapter("ranks.adapt_yaml"),
        "peft.peft_model": adapter(_SAVING, PEFT, "peft.peft_model:PeftModel"),
        # StatefulDataLoader calls neither of DataLoader's patched methods.
        "torchdata.stateful_dataloader": adapter(
            "torch.journal_loaders", TORCHDATA, "torchdata.stateful_dataloader:StatefulDataLoader"
        ),
    }
    AfterImport(hooks)

    # The rank adapters need a second table, since some modules have a hook in both tables.
    guards = {
        owner.partition(":")[0]: adapter("ranks.adapt", library, owner)
        for library in RANKS
        for owner in library.names
    }
    AfterImport(guards)
