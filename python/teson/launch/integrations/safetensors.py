"""Adapts safetensors to sharded tensors, and to code that a worker runs again."""

from __future__ import annotations

from typing import Any

from teson.common.mapped_file import write_safetensors
from teson.launch import FilePath
from teson.launch.compat import SAFETENSORS, Original
from teson.launch.files.native_writes import path_to_read, write_natively
from teson.launch.state.values import tensor_bytes
from teson.launch.tensor.elements import dense
from teson.launch.tensor.sharded_tensor import ShardedTensor


def adapt(is_sharded: bool) -> None:
    """Lets `save_file` take sharded tensors, and keeps repeated code from overwriting files."""
    if is_sharded:
        _adapt_to_shards()

    @SAFETENSORS.wrap("safetensors.torch:save_file")
    def save_file(
        save: Original, tensors: object, filename: FilePath, *rest: object, **options: object
    ) -> None:
        write_natively(
            filename,
            lambda file: save(tensors, file, *rest, **options),
            lambda: tensor_bytes(tensors),
        )

    @SAFETENSORS.wrap("safetensors.torch:load_file")
    def load_file(load: Original, filename: FilePath, *rest: object, **options: object) -> object:
        return load(path_to_read(filename), *rest, **options)


def _adapt_to_shards() -> None:
    """Makes `save_file` gather and write one tensor at a time."""
    SAFETENSORS.check()
    from safetensors.torch import _TYPES

    names = {dtype: name for name, dtype in _TYPES.items()}

    @SAFETENSORS.wrap("safetensors.torch:save_file")
    def save_file(
        save: Original, tensors: dict[str, Any], filename: FilePath, metadata: Any = None
    ) -> None:
        if not any(isinstance(each, ShardedTensor) for each in tensors.values()):
            save(tensors, filename, metadata)
            return
        # The widest types come first, so that every tensor in the file is aligned.
        order = sorted(tensors, key=lambda name: (-tensors[name].element_size(), name))
        table = {name: (names[tensors[name].dtype], tensors[name]) for name in order}
        with open(filename, "wb") as file:
            write_safetensors(file, table, lambda name: dense(tensors[name]).cpu(), metadata)

    @SAFETENSORS.wrap("safetensors.torch:_is_complete")
    def covers_its_memory(is_complete: Original, tensor: object) -> object:
        if isinstance(tensor, ShardedTensor):
            return tensor.nbytes == tensor.backing.size
        return is_complete(tensor)
