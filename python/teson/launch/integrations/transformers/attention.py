"""Gives padded and packed batches FlashAttention, which takes no mask.

With a mask, deterministic SDPA has a backward kernel with one thread block for each head and
sequence. So a mask is split into blocks that need none. Padding tokens keep their values too.
"""

from __future__ import annotations

import functools
import itertools
from typing import Any, NamedTuple

import torch
from torch.utils.weak import WeakTensorKeyDictionary

_BLOCKS_MAX = 64  # Each has launches of its own.
_known: Any = WeakTensorKeyDictionary()


class MaskBlock(NamedTuple):
    """Consecutive queries of a sequence, which attend to the keys from `begin` to `end`."""

    queries: int
    begin: int
    end: int
    is_causal: bool


def register(functions: Any) -> None:
    """Wraps "sdpa" in transformers' AttentionInterface."""
    sdpa = functions["sdpa"]

    @functools.wraps(sdpa)
    def attention(
        module: Any, query: Any, key: Any, value: Any, attention_mask: Any, *rest: Any, **more: Any
    ) -> Any:
        mask = attention_mask
        if not rest and more.get("position_bias") is None and _would_gain(query, mask):
            if mask not in _known or _known[mask][0] != mask._version:  # Layers share it.
                _known[mask] = mask._version, _split(mask[:, 0])
            if blocks := _known[mask][1]:
                attend = functools.partial(sdpa, module, **more)
                sequences = zip(blocks, query.split(1), key.split(1), value.split(1))
                return torch.cat([_by_blocks(attend, *each) for each in sequences]), None
        return sdpa(module, query, key, value, mask, *rest, **more)

    functions.register("sdpa", attention)


def _would_gain(query: torch.Tensor, mask: Any) -> bool:
    if torch.compiler.is_compiling() or mask is None or not query.is_cuda or query.ndim != 4:
        return False
    batch, heads, length, _ = query.shape
    gpu = torch.cuda.get_device_properties(query.device)
    return (
        (mask.dtype, mask.shape) == (torch.bool, (batch, 1, length, length))
        and not mask.is_inference()
        and (query.itemsize == 2 or torch.is_autocast_enabled())
        and gpu.major >= 8
        and batch * heads < gpu.multi_processor_count
    )


def _split(mask: torch.Tensor) -> list[list[MaskBlock]]:
    """Returns each sequence's blocks, or nothing if the mask has another form."""
    length = mask.shape[-1]
    keys = torch.arange(mask.shape[-1], device=mask.device)
    begins = mask.byte().argmax(-1, keepdim=True)
    ends = (length - mask.flip(-1).byte().argmax(-1, keepdim=True)) * mask.any(-1, keepdim=True)
    if not torch.equal(mask, (keys >= begins) & (keys < ends)):
        return []
    found = [_blocks_of(ranges) for ranges in torch.cat([begins, ends], -1).tolist()]
    return found if all(found) and sum(map(len, found)) <= _BLOCKS_MAX else []


def _blocks_of(ranges: list[list[int]]) -> list[MaskBlock]:
    blocks: list[MaskBlock] = []
    for (begin, end), rows in itertools.groupby(ranges):
        count = len(list(rows))
        grows = bool(blocks) and blocks[-1][1:] == (begin, end - 1, True)
        if grows or end == begin + 1:
            blocks[len(blocks) - grows :] = [MaskBlock(end - begin, begin, end, True)]
            count -= 1
        if count:
            blocks.append(MaskBlock(count, begin, end, False))
    spans = sorted({(each.begin, each.end) for each in blocks if each.end})
    return blocks if spans and all(a[1] <= b[0] for a, b in zip(spans, spans[1:])) else []


def _by_blocks(
    attend: Any, blocks: list[MaskBlock], query: Any, key: Any, value: Any
) -> torch.Tensor:
    # The backward pass of a slice would fill a whole tensor for each block.
    cuts = sorted({0, key.shape[2], *(cut for each in blocks for cut in (each.begin, each.end))})
    sizes = [end - begin for begin, end in zip(cuts, cuts[1:])]
    attended = dict(zip(cuts, zip(key.split(sizes, 2), value.split(sizes, 2))))
    queries = query.split([each.queries for each in blocks], 2)
    outputs = {
        index: attend(queries[index], *attended[each.begin], None, is_causal=each.is_causal)[0]
        for index, each in enumerate(blocks)
        if each.end
    }
    like = next(iter(outputs.values()))
    for index in set(range(len(blocks))) - outputs.keys():  # left padding
        outputs[index] = like.new_zeros(1, blocks[index].queries, *like.shape[2:])
    return torch.cat([outputs[index] for index in sorted(outputs)], 1)
