"""Lets padded and packed batches use FlashAttention, which takes no mask.

With a mask, deterministic SDPA has a slow backward kernel, with one thread block for each head and
sequence. So this module splits a mask into blocks that need no mask. The outputs for padding tokens
stay the same too.
"""

from __future__ import annotations

import functools
import itertools
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.weak import WeakTensorKeyDictionary

from teson.common.devices import has_nondeterministic_attention
from teson.launch.compat import Original

if TYPE_CHECKING:
    from transformers import AttentionInterface

_BLOCKS_MAX = 64  # Each block costs kernel launches of its own.
_known: Any = WeakTensorKeyDictionary()  # each mask's version and blocks


class MaskBlock(NamedTuple):
    """Consecutive queries of a sequence, which attend to the keys from `begin` to `end`."""

    queries: int
    begin: int
    end: int
    is_causal: bool


def register(functions: AttentionInterface) -> None:
    """Wraps "sdpa" in transformers' AttentionInterface."""
    sdpa = functions["sdpa"]

    @functools.wraps(sdpa)
    def attention(
        module: torch.nn.Module,
        query: Any,
        key: Any,
        value: Any,
        attention_mask: Any,
        *rest: object,
        **more: object,
    ) -> Any:
        mask = attention_mask
        if not rest and more.get("position_bias") is None and _would_gain(query, mask):
            if mask not in _known or _known[mask][0] != mask._version:  # All layers share one mask.
                _known[mask] = mask._version, _split(mask[:, 0])
            _, blocks = _known[mask]
            if blocks:
                attend = functools.partial(sdpa, module, **more)
                sequences = zip(blocks, query.split(1), key.split(1), value.split(1))
                return torch.cat([_by_blocks(attend, *each) for each in sequences]), None
        return sdpa(module, query, key, value, mask, *rest, **more)

    functions.register("sdpa", attention)


def _would_gain(query: Tensor, mask: Tensor | None) -> bool:
    """Whether deterministic FlashAttention can run, and the masked kernel would idle some SMs."""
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
        and not has_nondeterministic_attention()
    )


def _split(mask: Tensor) -> list[list[MaskBlock]]:
    """Returns each sequence's blocks, or nothing if the mask cannot be split.

    `mask` has the shape (batch, queries, keys). Each query must attend to one range of keys."""
    length = mask.shape[-1]
    keys = torch.arange(length, device=mask.device)
    # argmax finds the first True. A query without any keys gets the range from 0 to 0.
    begins = mask.byte().argmax(-1, keepdim=True)
    ends = (length - mask.flip(-1).byte().argmax(-1, keepdim=True)) * mask.any(-1, keepdim=True)
    if not torch.equal(mask, (keys >= begins) & (keys < ends)):
        return []
    found = [_blocks_of(ranges) for ranges in torch.cat([begins, ends], -1).tolist()]
    return found if all(found) and sum(map(len, found)) <= _BLOCKS_MAX else []


def _blocks_of(ranges: list[list[int]]) -> list[MaskBlock]:
    """Groups one sequence's queries into blocks, given the range of keys for each query.

    Returns an empty list unless the blocks' ranges are equal or disjoint."""
    blocks: list[MaskBlock] = []
    for (begin, end), rows in itertools.groupby(ranges):
        count = len(list(rows))
        # A causal block starts with one key, and each further query sees one more.
        grows = bool(blocks) and blocks[-1][1:] == (begin, end - 1, True)
        if grows:
            blocks.pop()
        if grows or end == begin + 1:
            blocks.append(MaskBlock(end - begin, begin, end, is_causal=True))
            count -= 1
        if count:
            blocks.append(MaskBlock(count, begin, end, is_causal=False))

    spans = sorted({(each.begin, each.end) for each in blocks if each.end})
    are_disjoint = all(end <= begin for (_, end), (begin, _) in zip(spans, spans[1:]))
    return blocks if spans and are_disjoint else []


def _by_blocks(
    attend: Original, blocks: list[MaskBlock], query: Any, key: Any, value: Any
) -> Tensor:
    """Computes one sequence's attention, with a call of `attend` for each block.

    The inputs are (1, heads, length, head size), and the result is (1, length, heads, head
    size)."""
    # This uses `split`, since the backward pass of each slice would fill a whole tensor.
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
    for index in set(range(len(blocks))) - outputs.keys():  # These blocks are left padding.
        outputs[index] = like.new_zeros(1, blocks[index].queries, *like.shape[2:])
    return torch.cat([outputs[index] for index in sorted(outputs)], 1)
