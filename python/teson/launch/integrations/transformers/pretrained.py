"""Patches `save_pretrained` and `from_pretrained`. The script may not have imported torch yet."""

from __future__ import annotations

import os
from typing import Any

from teson.launch.compat import PRETRAINED
from teson.launch.runtime import process


def adapt_models(is_sharded: bool) -> None:
    """Lets only the leader save a model, and loads a sharded one a tensor at a time."""
    module = "transformers.modeling_utils"
    PRETRAINED.wrap(f"{module}:PreTrainedModel.save_pretrained")(save_once)
    if is_sharded:
        # transformers would make room for the whole model on one GPU, and load ahead in threads.
        os.environ["HF_DEACTIVATE_ASYNC_LOAD"] = "1"
        PRETRAINED.replace(f"{module}:caching_allocator_warmup", lambda *_, **__: None)
        PRETRAINED.wrap(f"{module}:PreTrainedModel.from_pretrained")(_load_on_own_device)


def adapt_tokenizers() -> None:
    """Lets only the leader save a tokenizer."""
    module = "transformers.tokenization_utils_base"
    PRETRAINED.wrap(f"{module}:PreTrainedTokenizerBase.save_pretrained")(save_once)


def adapt_processors() -> None:
    """Lets only the leader save a processor."""
    PRETRAINED.wrap("transformers.processing_utils:ProcessorMixin.save_pretrained")(save_once)


def save_once(save: Any, self: Any, save_directory: Any, *others: Any, **keywords: Any) -> Any:
    """Wraps a `save_pretrained`. Once the script has joined, it runs on the leader, atomically."""
    from teson.launch import current
    from teson.launch.integrations import files

    def write(folder: str | os.PathLike[str]) -> Any:
        return save(self, folder, *others, **keywords)

    if not current.has_joined():
        is_replay = process.current and process.current.replayed_step
        return None if is_replay else write(save_directory)
    if keywords.get("push_to_hub"):  # The folder's name is the repository's.
        return files.on_leader(lambda: write(save_directory))
    return files.on_leader(lambda: files.write_atomically(save_directory, write))


def _load_on_own_device(load: Any, /, *arguments: Any, **keywords: Any) -> Any:
    from teson.launch import current

    if keywords.get("device_map") == "auto":
        keywords["device_map"] = str(current.runner().workers.device)
    return load(*arguments, **keywords)
