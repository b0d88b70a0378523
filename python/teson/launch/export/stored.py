"""Reads the checkpoint of a script or a replicated actor, without the user's code."""

from __future__ import annotations

import bisect
import ctypes
import itertools
import json
import os
import re
from pathlib import Path
from typing import Any

import torch

from teson.launch import FilePath, StateDict
from teson.launch.state.model_index import tensors_of
from teson.launch.state.values import ValueReader, hash_bytes
from teson.launch.tensor.elements import checksums

_CHECKPOINT = re.compile(r"inc-(\d+)-step-(\d+)")
_EXTRA = "_extra_state"
_NO_EXTRA = torch.nn.Module.set_extra_state
_HEADER_BYTES = 4096
_READ_BYTES = 16 << 20


def script_checkpoint(path: FilePath) -> Path | None:
    """Returns the newest checkpoint of a run or a name, or `path` itself, if it is an actor's or a
    script's. A script's run does not count, since its newest checkpoint may not be its result."""
    folder = Path(path)
    candidates = [folder, *folder.glob("inc-*"), *folder.glob("checkpoints/inc-*")]
    matches = ((_CHECKPOINT.fullmatch(each.name), each) for each in candidates)
    found = sorted((int(match[1]), int(match[2]), each) for match, each in matches if match)
    manifest = found[-1][2] / "manifest.json" if found else None
    if not manifest or not manifest.exists():
        return None
    text = manifest.read_bytes()
    is_scripts = b'"script-00000.bin"' in text and not (folder / "config.toml").exists()
    return manifest.parent if is_scripts or b"teson.replicated.worker" in text else None


class _Section:
    """The bytes of one section (docs/formats/checkpoint.md). A read checks each block."""

    def __init__(self, folder: Path, manifest: StateDict, name: str) -> None:
        section = next(each for each in manifest["sections"] if each["name"] == name)
        self.size: int = section["bytes"]
        self._block = manifest["block_bytes"]
        self._paths = [folder / f"{name}-{n:05}.bin" for n in range(len(section["files"]))]
        self._starts = [0, *itertools.accumulate(each["bytes"] for each in section["files"])]

    def read_into(self, offset: int, address: int, size: int) -> None:
        done = 0
        while done < size:
            data = self._read_some(offset + done, size - done)
            ctypes.memmove(address + done, data, len(data))
            done += len(data)

    def _read_some(self, offset: int, size: int) -> bytes:
        """Returns at least one and at most `size` bytes, from one file."""
        index = bisect.bisect(self._starts, offset) - 1
        payload = self._starts[index + 1] - self._starts[index]
        offset -= self._starts[index]
        end = min(offset + size, offset + _READ_BYTES, payload)
        first = offset // self._block
        blocks = []
        with self._paths[index].open("rb") as file:
            for number in range(first, -(-end // self._block)):
                begin = number * self._block
                length = min(self._block, payload - begin)
                blocks.append(os.pread(file.fileno(), length, _HEADER_BYTES + begin))
                stored = os.pread(file.fileno(), 8, _HEADER_BYTES + payload + 8 * number)
                if (
                    len(blocks[-1]) != length
                    or hash_bytes(blocks[-1]).to_bytes(8, "little") != stored
                ):
                    raise ValueError(f"'{self._paths[index]}' is damaged in block {number}")
        return b"".join(blocks)[offset - first * self._block : end - first * self._block]


def open_state(folder: Path, device: torch.device) -> tuple[ValueReader, StateDict]:
    """Returns the state in a checkpoint of any layout, and the manifest's `meta`."""
    text = (folder / "manifest.json").read_bytes()
    if f"{hash_bytes(text[14:-32]):016x}".encode() != text[-19:-3]:
        raise ValueError(f"'{folder}/manifest.json' is damaged")
    manifest = json.loads(text)["checkpoint"]
    script = _Section(folder, manifest, "script")
    sizes = [script.size]
    if any(each["name"] == "script_parts" for each in manifest["sections"]):
        parts = _Section(folder, manifest, "script_parts")
        stored = (ctypes.c_uint64 * (parts.size // ctypes.sizeof(ctypes.c_uint64)))()
        parts.read_into(0, ctypes.addressof(stored), ctypes.sizeof(stored))
        sizes = list(stored)

    def read(part: int, offset: int, address: int, size: int) -> None:
        script.read_into(sum(sizes[:part]) + offset, address, size)

    return ValueReader(read, sizes, device), manifest["meta"]


class StoredModule:
    """Raises ValueError or OSError. Without an `attribute`, it is the one trained module."""

    def __init__(self, checkpoint: Path, attribute: str | None) -> None:
        self.reader, meta = open_state(checkpoint, torch.device("cpu"))
        kept = self.reader.skeleton["kept"]
        modules = {
            name.removeprefix("self."): name
            for name, state in kept.items()
            if isinstance(state, dict) and state.get("settings") and "constants" in state
        }
        trained = [each for each, name in modules.items() if kept[name]["gradients"]]
        if attribute is None and len(trained) == 1:
            attribute = trained[0]
        if attribute is None or attribute not in modules:
            raise ValueError(
                f"expected one of the modules in '{checkpoint}' as the attribute: "
                f"{', '.join(modules) or 'it has none'}; found {attribute!r}"
            )
        name = modules[attribute]
        self.attribute = attribute
        self._slots: StateDict = kept[name]["tensors"]
        self.constants: dict[str, int] = kept[name]["constants"]  # checksums of frozen parameters
        self._settings: StateDict = kept[name]["settings"]
        self.updates: int = meta["step"]
        recipes = self.reader.skeleton.get("recipes", {})
        if isinstance(actor := kept.get("self"), dict) and "next_call" in actor:
            recipes = actor.get("recipes", {})
            self.updates = actor.get("updates", {"counts": {}})["counts"].get(name, 0)
        self.recipe: StateDict | None = recipes.get(name)

    def tensors(self) -> dict[str, torch.Tensor]:
        return {name: self.reader.load(slot) for name, slot in self._slots.items()}

    def extra_state(self) -> StateDict:
        """Returns the results of `get_extra_state`, by their modules' paths."""
        found = {path: each[_EXTRA] for path, each in self._settings.items() if _EXTRA in each}
        loaded: StateDict = self.reader.load(found)
        return loaded

    @torch.no_grad()
    def load_into(self, module: torch.nn.Module) -> None:
        places = tensors_of(module)
        for name, slot in self._slots.items():
            if name not in places or tuple(places[name].shape) != slot.shape:
                raise ValueError(
                    f"{self.attribute} has {name} of shape {list(slot.shape)}, which the module "
                    "does not have"
                )
            if places[name].is_meta:
                raise ValueError(f"{name} is on the meta device; call module.to_empty() first")
        extra = self.extra_state()
        modules = dict(module.named_modules())
        for path in extra:
            if type(modules.get(path, torch.nn.Module())).set_extra_state is _NO_EXTRA:
                raise ValueError(
                    f"{self.attribute} has extra state in `{path}`, which the module cannot take"
                )
        for name, slot in self._slots.items():
            places[name].copy_(self.reader.load(slot))
        for path, state in extra.items():
            modules[path].set_extra_state(state)

    def differing_constants(self, module: torch.nn.Module) -> list[str]:
        """Names the frozen parameters that the run had with other values than `module`."""
        places: Any = tensors_of(module)
        sums = (
            (key, checksums([places[key]]) if key in places else None) for key in self.constants
        )
        return [key for key, found in sums if found != [self.constants[key]]]
