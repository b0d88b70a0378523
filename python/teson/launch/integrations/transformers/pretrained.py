"""Patches `save_pretrained`, `push_to_hub`, `from_pretrained` and `generate` for several workers.

This module may be imported before the script has imported torch.
"""

from __future__ import annotations

import os
from functools import partial

from teson.launch import FilePath
from teson.launch.compat import PRETRAINED, Dependency, Original
from teson.launch.integrations.parallelism import translate_distributed_config
from teson.launch.main_process.turns import on_main
from teson.launch.runtime import process


def adapt_models(is_sharded: bool) -> None:
    """Lets only the leader save a model, and loads a sharded model one tensor at a time."""
    module = "transformers.modeling_utils"
    save_on_leader(PRETRAINED, f"{module}:PreTrainedModel")
    PRETRAINED.wrap(f"{module}:PreTrainedModel.from_pretrained")(_load_undistributed)
    if is_sharded:
        # transformers would make room for the whole model on one GPU, and load ahead in threads.
        os.environ["HF_DEACTIVATE_ASYNC_LOAD"] = "1"
        PRETRAINED.replace(f"{module}:caching_allocator_warmup", lambda *_, **__: None)
        PRETRAINED.wrap(f"{module}:PreTrainedModel.from_pretrained")(_load_on_own_device)
        PRETRAINED.wrap("transformers.generation.utils:GenerationMixin.generate")(_generate)


def save_on_leader(library: Dependency, owner: str) -> None:
    """Patches the methods by which a class saves and uploads itself."""
    library.wrap(f"{owner}.save_pretrained")(_save_once)
    library.wrap(f"{owner}.push_to_hub")(_push_once)


def _push_once(push: Original, /, *arguments: object, **keywords: object) -> object:
    """Wraps a `push_to_hub`, so that only one worker uploads."""
    from teson.launch import current
    from teson.launch.integrations import files

    call = partial(push, *arguments, **keywords)
    return files.on_leader(call) if current.has_joined() else on_main(call)


def _save_once(
    save: Original, self: object, save_directory: FilePath, *others: object, **keywords: object
) -> object:
    """Wraps a `save_pretrained`. Once the script has joined, only the leader saves, atomically."""
    from teson.launch import current
    from teson.launch.integrations import files

    def write(folder: FilePath) -> object:
        return save(self, folder, *others, **keywords)

    if not current.has_joined():
        is_replay = process.current and process.current.replayed_step
        return None if is_replay else write(save_directory)
    # The repository is named after the folder, so the save cannot use a staging folder.
    if keywords.get("push_to_hub"):
        return files.on_leader(lambda: write(save_directory))
    return files.on_leader(lambda: files.write_atomically(save_directory, write))


def _generate(generate: Original, /, *arguments: object, **keywords: object) -> object:
    """Wraps `generate`, which reads every sharded weight once for each token."""
    from teson.launch import current

    runner = current.runner() if current.has_runner() and process.is_main_thread() else None
    if not (runner and runner.sharding) or runner.workers.split_degree > 1:
        return generate(*arguments, **keywords)
    with runner.sharding.generating(runner.workers.device):
        return generate(*arguments, **keywords)


def _load_undistributed(load: Original, /, *arguments: object, **keywords: object) -> object:
    translate_distributed_config(keywords)
    return load(*arguments, **keywords)


def _load_on_own_device(load: Original, /, *arguments: object, **keywords: object) -> object:
    """Wraps `from_pretrained`, where `device_map="auto"` would offload a large model."""
    from teson.launch import current

    if keywords.get("device_map") == "auto":
        keywords["device_map"] = str(current.runner().workers.device)
    return load(*arguments, **keywords)
