"""Digests of samples of tensors. Only local shards are read, so no collective ever starts.

Runs store these digests, so a later release must compute the same ones.
"""

from __future__ import annotations

import ctypes
import hashlib
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from teson.torchrun import messages

if TYPE_CHECKING:
    from torch import Tensor
    from torch.optim import Optimizer

_ELEMENTS = 32  # the elements that are sampled from each tensor
_SPOT_TENSORS = 8
_SIGNS = 62  # as in samples.cpp
_ITEMS_MAX = 32  # the items that are examined in each container


class Spot(NamedTuple):
    """Samples of a few parameters and their optimizer state, cheap enough for every step."""

    weights: list[Tensor]
    optimizer: list[Tensor]


class State(NamedTuple):
    """The digests of a Spot. A digest is 0 if there was nothing to sample."""

    weights: int = 0
    optimizer: int = 0


def leaves(value: object, depth: int = 4, mappings: Any = Mapping) -> Iterator[object]:
    """Yields the values inside nested lists, tuples and instances of `mappings`."""
    if depth > 0 and isinstance(value, mappings):
        # Iterating over a TensorDict itself would yield its rows.
        value = [value[key] for key in sorted(value.keys(), key=str)[:_ITEMS_MAX]]
    if depth > 0 and isinstance(value, (list, tuple)):
        for each in value[:_ITEMS_MAX]:
            yield from leaves(each, depth - 1, mappings)
    else:
        yield value


def local_shards(values: Iterable[object]) -> Iterator[Tensor]:
    """Yields each plain tensor that has memory, and the local shard of each DTensor."""
    import torch

    plain_types = (torch.Tensor, torch.nn.Parameter)
    for value in values:
        local = getattr(value, "_local_tensor", value)
        if type(local) not in plain_types or not isinstance(local, torch.Tensor):
            continue
        if local.is_meta or local.is_nested or local.layout != torch.strided:
            continue
        if local.numel() and local.untyped_storage().size():
            yield local


def _pick(tensor: Tensor, elements: int) -> Tensor:
    size = tensor.numel()
    stride = size // elements | 1  # An odd stride avoids sampling only the first column.
    if tensor.requires_grad:
        tensor = tensor.detach()
    if tensor.is_contiguous():
        return tensor.as_strided(((size + stride - 1) // stride,), (stride,))
    return tensor.reshape(-1)[::stride]


def sample(values: Iterable[object], elements: int = _ELEMENTS) -> list[Tensor]:
    """Copies evenly spaced elements of the tensors, into one tensor for each device and dtype.

    Nothing waits for a device until the copies are digested.
    """
    return _joined([_pick(local, elements) for local in local_shards(values)])


def _places_by_kind(picks: list[Tensor]) -> Iterable[list[int]]:
    places: dict[object, list[int]] = {}
    for place, each in enumerate(picks):
        places.setdefault((each.device, each.dtype), []).append(place)
    return places.values()


def _joined(picks: list[Tensor]) -> list[Tensor]:
    import torch

    return [torch.cat([picks[place] for place in places]) for places in _places_by_kind(picks)]


def _divided(parts: list[Tensor], picks: list[Tensor]) -> list[Tensor]:
    """Reverses `_joined(picks)` on its fetched `parts`, and converts the values to fp64."""
    found: dict[int, Tensor] = {}
    for part, places in zip(parts, _places_by_kind(picks)):
        sizes = [len(picks[place]) for place in places]
        found.update(zip(places, part.real.double().contiguous().split_with_sizes(sizes)))
    return [found[place] for place in range(len(picks))]


def fetch(*samples: list[Tensor]) -> None:
    """Replaces the samples' parts by copies in host memory, and waits only once for each GPU."""
    from teson.common.devices import start_fetch

    remote = [parts for parts in samples if not all(part.is_cpu for part in parts)]
    copies = iter(start_fetch([part for parts in remote for part in parts])() if remote else ())
    for parts in remote:
        parts[:] = [next(copies) for _ in parts]


def hash_of(data: bytes, rank: int = 0, size: int = 5) -> int:
    hashed = hashlib.blake2b(data, digest_size=size, salt=str(rank).encode())
    return int.from_bytes(hashed.digest(), "little")


def short_digest(value: object) -> str:
    """Returns a digest that is long enough to show a change, but too short to reveal a secret."""
    return f"{hash_of(ascii(value).encode(), size=3):06x}"


def bytes_of(tensor: Tensor) -> bytes:
    """Returns a contiguous CPU tensor's bytes without NumPy, which the script may not have."""
    return ctypes.string_at(tensor.data_ptr(), tensor.numel() * tensor.element_size())


def digest(parts: list[Tensor], rank: int = 0, is_ordered: bool = False) -> int:
    """Hashes the samples' values, or returns 0 if there are no samples.

    Unless `is_ordered`, the values are sorted first, since loading a checkpoint may reorder a
    state's tensors, or move the step counter to another device.
    """
    import torch

    if not parts:
        return 0
    fetch(parts)
    bits = torch.cat([part.real.double() for part in parts]).view(torch.int64)
    return hash_of(bytes_of(bits if is_ordered else bits.sort().values), rank)


def parameters_of(optimizer: Optimizer) -> list[Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def trained(parameters: list[Tensor]) -> list[Tensor]:
    """Returns the parameters that require a gradient.

    If none does, as with Megatron's master weights, all parameters are returned.
    """
    return [each for each in parameters if each.requires_grad] or parameters


def _state_of(optimizer: Optimizer, parameters: list[Tensor]) -> list[object]:
    return [value for each in parameters for value in optimizer.state.get(each, {}).values()]


def _watched(optimizer: Optimizer, only: set[int] | None = None) -> list[Tensor]:
    every = [each for each in trained(parameters_of(optimizer)) if each.numel()]
    if only is not None:
        every = [each for each in every if id(each) in only]
    return every[:: len(every) // _SPOT_TENSORS | 1]


def spot_weights(optimizer: Optimizer, only: set[int] | None = None) -> list[Tensor]:
    """Samples a few evenly spaced parameters. `only` limits them to those with these `id`s."""
    return sample(_watched(optimizer, only))


def spot_sample(optimizer: Optimizer) -> Spot:
    """Samples a few evenly spaced parameters, and their optimizer state."""
    watched = _watched(optimizer)
    return Spot(sample(watched), sample(_state_of(optimizer, watched)))


def _rounded_digests(parts: list[Tensor]) -> list[int]:
    """Returns a digest of the samples in each of fp64, fp16 and bf16.

    Zeros are left out, since loading may fill in a state that an unused parameter lacked.
    """
    import torch

    digests = []
    for dtype in (torch.float64, torch.float16, torch.bfloat16):
        rounded = [part.real.to(dtype) for part in parts]
        digests.append(digest([part[part != 0] for part in rounded if part.any()]))
    return digests


def full_sample(
    optimizer: Optimizer, parameters: list[Tensor], unit: int
) -> messages.Sample | None:
    """Samples every parameter and its optimizer state. Returns None without a local shard."""
    shards = list(local_shards(parameters))
    if not shards:
        return None
    picks = [_pick(each, _ELEMENTS) for each in shards]
    weights = _joined(picks)
    states = local_shards(
        leaf for each in _state_of(optimizer, parameters) for leaf in leaves(each)
    )
    moments = sample(each for each in states if each.ndim)
    largest = sample([max(shards, key=lambda each: each.numel())], 2 * _SIGNS)
    fetch(weights, moments, largest)
    signs = (largest[0][:_SIGNS].real.float() > 0).tolist()
    layout = [type(optimizer).__name__, *(tuple(each.shape) for each in shards)]
    return messages.Sample(
        unit=unit,
        layout=hash_of(repr(layout).encode()),
        weights=_rounded_digests(weights),
        optimizer=_rounded_digests(moments),
        parameters=[hash_of(bytes_of(each), size=3) for each in _divided(weights, picks)],
        signs=sum(sign << place for place, sign in enumerate(signs)),
    )
