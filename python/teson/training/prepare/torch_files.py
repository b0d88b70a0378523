"""Reads the weights of a `torch.save` file or a distributed checkpoint, but runs no code in it."""

from __future__ import annotations

import os
import pathlib
import pickle
import re
import warnings
import zipfile
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.filesystem import FileSystemReader
from torch.distributed.checkpoint.metadata import TensorStorageMetadata
from torch.distributed.checkpoint.state_dict_loader import load

from teson.common.mapped_file import write_safetensors
from teson.common.problems import InputError, abridged

Place = tuple[Any, ...]  # the keys that lead to a tensor
Stored = tuple[dict[Place, tuple[torch.dtype, torch.Size]], Callable[[Place], torch.Tensor]]

_MODEL_KEYS = ("model", "state_dict", "model_state_dict", "module")
_WRAPPERS = re.compile(r"^(module\.)|(_orig_mod|_checkpoint_wrapped_module|_fsdp_wrapped_module)\.")
_TYPES = {torch.float32: "F32", torch.float16: "F16", torch.bfloat16: "BF16"}
_METADATA_GLOBALS = re.compile(
    r"torch\.distributed\.checkpoint\.(metadata\.[A-Z_]\w+|filesystem\._StorageInfo)"
    r"|torch\.Size|torch\.serialization\._get_layout|pathlib(\._local)?\.PosixPath"
)


class _MetadataUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        is_dtype = module == "torch" and isinstance(vars(torch).get(name), torch.dtype)
        if "." in name or not (is_dtype or _METADATA_GLOBALS.fullmatch(f"{module}.{name}")):
            raise pickle.UnpicklingError(f"its metadata would run {module}.{name}")
        return super().find_class(module, name)


def _open_distributed(folder: pathlib.Path) -> Stored:
    with (folder / ".metadata").open("rb") as file:
        metadata = _MetadataUnpickler(file).load()

    class Reader(FileSystemReader):
        def read_metadata(self, *_: Any, **__: Any) -> Any:
            return metadata

    places = metadata.planner_data or {}
    entries = metadata.state_dict_metadata.items()
    # torch would unpickle any other entry.
    tensors = (key for key, entry in entries if type(entry) is TensorStorageMetadata)
    keys = {tuple(places.get(key, [key])): key for key in tensors}

    def read(place: Place) -> torch.Tensor:
        dtype, shape = table[place]
        state = {keys[place]: torch.empty(shape, dtype=dtype)}
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # that there is no process group
            load(state, storage_reader=Reader(folder))
        return state[keys[place]]

    found = {place: metadata.state_dict_metadata[key] for place, key in keys.items()}
    table = {place: (entry.properties.dtype, entry.size) for place, entry in found.items()}
    return table, read


def _leaves(value: object, place: Place) -> Iterator[tuple[Place, torch.Tensor]]:
    if isinstance(value, torch.Tensor):
        yield place, value
    elif isinstance(value, Mapping):
        for key, inner in value.items():
            yield from _leaves(inner, (*place, key))


def _open_saved(file: pathlib.Path) -> Stored:
    saved = torch.load(file, "cpu", weights_only=True, mmap=zipfile.is_zipfile(file))
    tensors = dict(_leaves(saved, ()))
    return {place: (t.dtype, t.shape) for place, t in tensors.items()}, tensors.__getitem__


def _model_of(places: list[Place]) -> dict[str, Place]:
    """The state dict may be one entry beside an optimizer's, or the top level."""
    owners = {place[:-1] for place in places if place[-2:-1] and place[-2] in _MODEL_KEYS}
    if len(owners) > 1:
        raise ValueError(f"it has several models: {', '.join(sorted(map(str, owners)))}")
    owner = owners.pop() if owners else ()
    names = {_WRAPPERS.sub("", str(p[-1])): p for p in places if p and p[:-1] == owner}
    if not names:
        raise ValueError(f"it has no tensors at its top level or under {', '.join(_MODEL_KEYS)}")
    return names


def convert(source: pathlib.Path, target: pathlib.Path) -> None:
    """Writes the model's tensors as safetensors, holding one at a time."""
    try:
        table, read = _open_distributed(source) if source.is_dir() else _open_saved(source)
        names = _model_of(list(table))
        header = {}
        for name, place in names.items():
            dtype, shape = table[place]
            if dtype.is_floating_point and dtype.itemsize == 1:
                raise ValueError(f"{name} is quantized")
            dtype = dtype if dtype in _TYPES else torch.float32
            header[name] = _TYPES[dtype], torch.empty(shape, dtype=dtype, device="meta")

        def values(name: str) -> torch.Tensor:
            return read(names[name]).detach().to(header[name][1].dtype).contiguous()

        with target.open("wb") as file:
            write_safetensors(file, header, values)
            file.flush()
            os.fsync(file.fileno())
    except (Exception, CheckpointException) as error:
        if isinstance(error, OSError) and error.errno:
            raise
        # torch's own words advise loading it unsafely.
        code = re.search(r"GLOBAL (\S+)", str(error))
        cause = (
            f"it holds a {code[1]}, and loading that could run code" if code else abridged(error)
        )
        if not cause or "Weights only" in cause:
            cause = "it is no file of tensors"
        raise InputError(f"'{source}' cannot be read: {cause}") from None
