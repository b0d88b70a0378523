"""One version of a module in host memory, which threads can send while the module trains."""

from __future__ import annotations

import contextlib
import threading
from typing import NamedTuple

import torch

from teson.common.encoding.arrays import to_torch_dtype
from teson.launch.serving.worker import version_of

from . import adapters, deltas
from .connection import ERRORS, Connection
from .forms import Policy, Weight
from .protocol import Form, Header, Offer, Request, Taste
from .tensors import checksum, memory_of, name_of


def dtype_for(weight: Weight, form: Form, held: str | None) -> torch.dtype:
    """`held` is the dtype that the generator's module has for this tensor."""
    if form.dtype and weight.tensor.is_floating_point():
        return weight.tensor.dtype if weight.keeps_dtype else to_torch_dtype(form.dtype)
    return to_torch_dtype(held) if held else weight.tensor.dtype


def _marks_of(module: torch.nn.Module) -> object:
    return [(id(each), version_of(each)) for each in module.buffers()], adapters.in_use(module)


class _Entry(NamedTuple):
    source: tuple[object, ...]  # identifies the learner's values, before any conversion
    header: Header  # with the checksum that a generator would compute
    tensor: torch.Tensor | None  # None for a frozen tensor that all generators have had so far
    base: int | None = None  # the checksum of the version before, to which `delta` applies
    delta: deltas.Delta | None = None


class Version:
    """It never changes. It shares the unchanged tensors with the version before."""

    def __init__(
        self,
        module: torch.nn.Module,
        taste: Taste,
        number: int | None,
        earlier: Version | None,
        requests: list[Request],
    ) -> None:
        """Copies the module's changed tensors, and the frozen ones that the `requests` lack."""
        self.number = number
        self._taste = taste
        self._dtypes = dict(taste.dtypes)
        self._entries: dict[str, _Entry] = {}
        by_source: dict[tuple[object, ...], _Entry] = {}  # Tied weights are copied once.
        policy = Policy(module, taste.form)
        for weight in policy.weights():
            old = earlier._entries.get(weight.name) if earlier else None
            self._entries[weight.name] = self._entry(weight, old, requests, by_source)
        shapes = {name: each.header.shape for name, each in self._entries.items()}
        self._offer = Offer(
            number, shapes if taste.form.renames else policy.shapes, policy.extra_state
        )
        self._buffers = list(module.buffers())  # No other tensor may get their ids.
        self._marks = _marks_of(module)

    def may_be_outdated(self, module: torch.nn.Module) -> bool:
        """Whether something other than a parameter has visibly changed. It reads no weights."""
        if _marks_of(module) != self._marks:
            return True
        extra = self._offer.extra_state
        return bool(extra) and Policy(module, self._taste.form).extra_state != extra

    def _entry(
        self,
        weight: Weight,
        old: _Entry | None,
        requests: list[Request],
        by_source: dict[tuple[object, ...], _Entry],
    ) -> _Entry:
        name, tensor, is_trained, _ = weight
        dtype = dtype_for(weight, self._taste.form, self._dtypes.get(name))
        own = checksum(tensor, tensor.is_cpu)
        source = own, tensor.dtype, dtype, tuple(tensor.shape)
        if old and old.source == source and (old.tensor is not None or _all_have(requests, old)):
            return old
        if (twin := by_source.get(source)) and (not old or old.header.checksum == twin.base):
            return twin._replace(header=twin.header._replace(name=name))
        copy = tensor.to(dtype).to("cpu", copy=dtype == tensor.dtype).contiguous()
        is_same_sum = dtype == tensor.dtype and tensor.is_cpu == self._taste.hashes_on_cpu
        found = own if is_same_sum else checksum(copy, self._taste.hashes_on_cpu)
        entry = _Entry(source, Header(name, name_of(dtype), tuple(copy.shape), found), copy)
        if not is_trained and not old and _all_have(requests, entry):
            return entry._replace(tensor=None)
        if old and old.tensor is not None:
            entry = entry._replace(base=old.header.checksum, delta=deltas.between(old.tensor, copy))
        by_source[source] = entry
        return entry

    def copies(self) -> dict[int, int]:
        """Returns the bytes of each tensor, by its id."""
        tensors = (each.tensor for each in self._entries.values())
        return {id(each): each.nbytes for each in tensors if each is not None}

    def can_serve(self, request: Request) -> bool:
        entries = self._entries.values()
        return all(each.tensor is not None or _all_have([request], each) for each in entries)

    def send(self, request: Request, is_stand_in: bool = False) -> None:
        """Returns at once. The thread keeps this version alive until the generator has it."""
        offer = self._offer._replace(is_stand_in=is_stand_in)
        threading.Thread(
            target=self._run, args=(request, offer), name="weights", daemon=True
        ).start()

    def _run(self, request: Request, offer: Offer) -> None:
        # After an error the generator asks again, if it is alive.
        with contextlib.suppress(*ERRORS):
            with contextlib.closing(Connection.to(request, request.patience)) as connection:
                connection.send_value(offer)
                for entry in self._entries.values():
                    if not _all_have([request], entry):
                        _send_entry(connection, entry, _held_sum(request, entry))
                connection.send_value(None)


def _send_entry(connection: Connection, entry: _Entry, held: int | None) -> None:
    if entry.delta and held == entry.base:
        sizes = len(entry.delta.gaps), len(entry.delta.values)
        connection.send_value(entry.header._replace(delta_bytes=sizes))
        payloads = list(entry.delta)
    else:
        assert entry.tensor is not None
        connection.send_value(entry.header)
        payloads = [entry.tensor]
    for payload in payloads:
        connection.send_memory(memory_of(payload))


def _held_sum(request: Request, entry: _Entry) -> int | None:
    held = request.held.get(entry.header.name)
    is_alike = held and (held.dtype, held.shape) == (entry.header.dtype, entry.header.shape)
    return held.checksum if held and is_alike else None


def _all_have(requests: list[Request], entry: _Entry) -> bool:
    return all(_held_sum(each, entry) == entry.header.checksum for each in requests)
