"""Reduce-scatters the gradients of a wave to their owners, along the lane tree."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch

from teson.common.devices import tensor_at
from teson.common.transfers import Transfers, tree_sum, zeros
from teson.launch import Refusal
from teson.launch.compat import TORCH_SINCE_2_8
from teson.launch.runtime.heap import HeapTrimmer
from teson.launch.state.values import TensorNames
from teson.launch.tensor.elements import is_ordinary
from teson.launch.tensor.gradient_use import GRAD, after_accumulation
from teson.launch.tensor.layouts import row_major
from teson.launch.tensor.pieces import Cut, PieceGradient, padded
from teson.launch.tensor.prefetch import WeightPrefetcher
from teson.launch.tensor.shard_group import ShardedStorage, ShardGroup
from teson.launch.tensor.sharded_experts import RemoteGradient, ShardedDispatcher
from teson.launch.tensor.sharded_tensor import ShardedTensor, full_tensor, geometry_of

from ..rounds import Item
from .flat import SENT, FlatGradients, SentGradient

_CAN_COUNT_USERS = TORCH_SINCE_2_8.is_met()
_PIECE = 2  # The kind of a PieceGradient is this number plus the dimension of its cut.


def _may_overwrite(gradient: torch.Tensor) -> bool:
    """Whether the gradient is in fp32, and no other tensor uses its memory."""
    if not _CAN_COUNT_USERS:
        return False
    storage = gradient.untyped_storage()  # which counts as a user too
    is_alone: bool = torch._C._storage_Use_Count(storage._cdata) == 2
    return is_alone and gradient.dtype == torch.float32 and storage.nbytes() == gradient.nbytes


class ShardedGradients(FlatGradients):
    """Sums each parameter's gradients on the parameter's owner.

    The flat buffer covers only this worker's parameters. A worker holds a gradient back until every
    other worker has computed that parameter's gradient too, or has finished its item without it."""

    def __init__(
        self,
        names: TensorNames,
        overlaps: bool,
        device: torch.device,
        group: ShardGroup,
        dispatcher: ShardedDispatcher,
        split_degree: int = 1,
    ) -> None:
        self._split_degree = split_degree
        self._group = group
        self._dispatcher = dispatcher
        self._experts = dispatcher.sliced_weights()
        self._parameters: list[ShardedTensor]  # type: ignore[assignment]
        super().__init__(names, overlaps, device)

    def _shape_here(self, parameter: Any) -> torch.Size:
        storage = parameter.backing
        shape = parameter.shape
        if storage.data is None:
            return torch.Size([0])
        return torch.Size(shape if len(storage.owners) == 1 else parameter.local().shape)

    def _summed(self, total: torch.Tensor, index: int) -> torch.Tensor:
        address = total.data_ptr() + total.itemsize * self._offsets[index]
        own = tensor_at(address, self._sizes[index], total.dtype, total.device)
        return self._sharded(index, total.dtype, own if len(own) else None)

    def _gradient(self, total: torch.Tensor, index: int, lent: torch.Tensor | None) -> torch.Tensor:
        own = super()._gradient(total, index, lent) if self._sizes[index] else None
        return self._sharded(index, geometry_of(self._parameters[index]).dtype, own)

    def _sharded(self, index: int, dtype: torch.dtype, own: torch.Tensor | None) -> ShardedTensor:
        """Returns a tensor that is sharded like a parameter. An owner gives its `own` part."""
        parameter = self._parameters[index]
        data = None if own is None else own.view(-1).view(torch.uint8)
        like = row_major(geometry_of(parameter).shape, dtype)
        summed = ShardedStorage(self._group, parameter.backing.owner, like, self._device, data)
        return ShardedTensor.over(summed, like)

    def _of_all_shards(self, values: list[Any]) -> list[Any]:
        return [each for some in self._group.barrier(values) for each in some]

    def begin_wave(self, item: Item, prefetcher: WeightPrefetcher) -> None:
        """Starts a reduce-scatter into `item.gradient`. Workers without an item call it too."""
        assert item.gradient is not None
        self._item = item
        self._lane = item.gradient
        self._lane.release()
        self._prefetcher = prefetcher
        self._window = prefetcher.window
        self._own: dict[int, torch.Tensor] = {}  # the unsent gradients, by parameter index
        # The next offer lists each new gradient's index, and its kind. That is True for a
        # RemoteGradient, and False for an ordinary one.
        self._news: list[tuple[int, int]] = []
        # The offers so far give that kind by parameter index, and then by rank.
        self._holders: dict[int, dict[int, int]] = {}
        self._new_elements = 0  # the elements of the gradients in `_news`
        self._left = set(range(len(self._parameters)))
        # The sums of slices of experts that are still to go to their owners.
        self._relayed: dict[int, torch.Tensor] = {}
        self._is_abandoned = False
        self._dispatcher.gradients.clear()
        if not self._offsets[-1]:  # This worker owns nothing.
            self._lane.flat.zero_()
        self._trimmer = HeapTrimmer(4 * self.elements)

    def _empty(self, count: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
        return torch.empty(count, dtype=dtype, device=self._device)

    @contextmanager
    def collecting(self, item: Item) -> Iterator[list[int]]:
        unused: list[int] = []
        earlier = self._exchange([None] * len(self._parameters))
        hooked = range(len(self._parameters) if self.may_overlap else 0)
        with after_accumulation(self._parameters, hooked, self._accumulated):
            yield unused
        for index, gradient in enumerate(map(GRAD.__get__, self._parameters)):
            if gradient is None:
                self._expect_unsent(index)
                unused.append(index)
            elif type(gradient) is not SentGradient:
                self._add(index, gradient)
        self._exchange(earlier)

    def _expect_unsent(self, index: int) -> None:
        if not self._is_abandoned and (index in self._own or index not in self._left):
            raise Refusal(SENT)

    def _add(self, index: int, gradient: torch.Tensor) -> None:
        if self._is_abandoned:
            return
        self._expect_unsent(index)
        self._new_elements += gradient.numel()
        is_remote = type(gradient) is RemoteGradient
        kind: int = is_remote
        if type(gradient) is PieceGradient:
            kind = _PIECE + gradient.cut.dim if gradient.cut else False
            gradient = gradient.held
        self._news.append((index, kind))
        if not is_remote:
            if not is_ordinary(gradient) or gradient.device != self._device:
                gradient = full_tensor(gradient.detach()).to_dense().to(self._device)
            gradient = gradient.reshape(-1).data  # It holds no other tensor alive.
            # See splitting/split_tensor.py. Dividing each wave's sum would round by the shards.
            if self._split_degree > 1:
                gradient = gradient / self._split_degree
        self._own[index] = gradient

    def _accumulated(self, index: int, parameter: ShardedTensor) -> None:
        gradient = GRAD.__get__(parameter)
        if gradient is None:
            return
        # Gradients usually go with the next request for weights, unless too many are waiting. The
        # new gradient waits in any case, since autograd still uses it, and a sum would need a copy.
        if self._new_elements > 2 * self._window:
            self._group.request(())
        self._add(index, gradient)
        sent = SentGradient.of(index, geometry_of(parameter), parameter.backing.device)
        GRAD.__set__(parameter, sent)
        self._prefetcher.drop_if_large(parameter.backing)  # The lane may need its memory.

    def offer(self) -> list[tuple[int, int]]:
        """Returns the gradients that have become ready here since the last negotiation."""
        news = self._news
        self._news = []
        self._new_elements = 0
        return news

    def is_complete(self) -> bool:
        return self._is_abandoned or not (self._left or self._relayed)

    def feign(self, offer: list[tuple[int, int]]) -> None:
        """Puts undefined values in the place of gradients that the other workers expect."""
        for index, kind in offer:
            parameter = self._parameters[index]
            count = parameter.numel() // (self._split_degree if kind >= _PIECE else 1)
            self._own[index] = self._empty(count, dtype=parameter.dtype)

    def abandon(self) -> None:
        """Drops the rest of this wave's gradients, since it will be computed again."""
        self._is_abandoned = True
        self._own = {}

    @torch.no_grad()
    def plan(self, offers: list[Any], are_done: list[bool], transfers: Transfers) -> None:
        """Adds the transfers of each gradient that all workers have offered or gone without."""
        relayed = self._relayed
        self._relayed = {}
        for index, piece in relayed.items():
            out = self._view(self._lane.flat, index).view(-1)
            lanes = self._item.ranks
            self._dispatcher.reduce(self._parameters[index], piece, lanes, out, transfers)
            transfers.afterwards.append(partial(self._finish, index))
        # Workers on the same path make the same offer.
        for offer, run in itertools.groupby(range(len(offers)), offers.__getitem__):
            ranks = list(run) if offer else []
            by_kind = {kind: dict.fromkeys(ranks, kind) for kind in {x for _, x in offer}}
            for index, kind in offer:
                self._holders.setdefault(index, {}).update(by_kind[kind])
        busy = {rank for rank, is_done in enumerate(are_done) if not is_done}
        room = self._window  # What is left at the end goes by windows too, since it takes buffers.
        for index in list(self._holders) if busy else sorted(self._left):
            holders = self._holders.get(index, {})
            is_offered = len(holders) == len(are_done) or busy <= holders.keys()
            if is_offered and (busy or room > 0):
                room -= self._parameters[index].numel() * (index in self._holders)
                self._left.remove(index)
                is_experts = self._parameters[index] in self._experts
                add = self._add_experts if is_experts else self._add_dense
                if self._split_degree > 1 and max(holders.values(), default=0) >= _PIECE:
                    add = self._add_pieces
                add(index, self._holders.pop(index, {}), transfers)

    def _add_dense(self, index: int, holders: dict[int, int], transfers: Transfers) -> None:
        """Sums a parameter's gradients on its owner, or each slice on the owner of that slice."""
        rank = self._group.rank
        parameter = self._parameters[index]
        owners = parameter.backing.owners
        whole = self._own.pop(index, None)
        count = parameter.numel() // len(owners)
        is_spare = whole is not None and self._group.size > 2 and _may_overwrite(whole)
        slices: Any = [whole] * len(owners)
        if whole is not None and len(owners) > 1:
            slices = torch.split(whole, count)
        for owner, own in zip(owners, slices):
            out = self._lane.flat.narrow(0, self._offsets[index], count) if rank == owner else None
            if self._group.size > 2 and holders:
                term = out if out is not None else own if is_spare else self._empty(count)
                # A worker without an item adds -0.0, which changes no bit.
                nothing = 0.0 if rank < self._item.ranks else -0.0
                if own is None:
                    term.fill_(nothing)
                elif own is not term:
                    term.copy_(own)
                transfers.reduce(term, owner)
            elif out is not None and not holders:
                out.zero_()
            elif out is not None:  # Between two workers, a gradient travels once, in its own dtype.
                other = None
                if 1 - rank in holders and parameter.dtype == out.dtype:
                    other = out  # The sum is made in place.
                    transfers.receive(other, 1 - rank)
                elif 1 - rank in holders:
                    other = transfers.receive_like(count, out.view(parameter.dtype), 1 - rank)
                terms = (own, other) if rank == 0 else (other, own)
                lanes = [zeros(count, self._device) if each is None else each for each in terms]
                transfers.afterwards.append(partial(tree_sum, lanes[: self._item.ranks], out))
            elif own is not None:
                transfers.send(own, owner)
        if rank in owners:
            transfers.afterwards.append(partial(self._finish, index))

    def _add_pieces(self, index: int, holders: dict[int, int], transfers: Transfers) -> None:
        """Sums each piece in the owner's tensor-parallel group, which hands it to the owner."""
        rank = self._group.rank
        parameter = self._parameters[index]
        owners = parameter.backing.owners
        piece = rank % self._split_degree
        cut = Cut(len(parameter), holders.get(rank, _PIECE) - _PIECE, self._split_degree)
        if len(kinds := set(holders.values())) > 1:  # Some item has used the whole matrix.
            if holders.get(rank, False) >= _PIECE:
                self._own[index] = padded(self._own[index], cut, piece).view(-1)
            self._add_dense(index, holders, transfers)
            return
        cut = cut._replace(dim=kinds.pop() - _PIECE)
        sizes = cut.sizes(parameter.numel(), len(owners), piece)
        if (own := self._own.pop(index, None)) is None:
            own = self._empty(sum(sizes)).fill_(0.0 if rank < self._item.ranks else -0.0)
        for number, (owner, term) in enumerate(zip(owners, torch.split(own.float(), sizes))):
            first = owner - owner % cut.pieces
            transfers.line_reduce(term, first + piece)
            if rank == first + piece != owner:
                transfers.send_last(term, owner)
            for other in range(cut.pieces) if rank == owner else ():
                out = self._view(self._lane.flat, index).view(-1)
                target = cut.of_slice(out, number, len(owners), other)
                summed = term if other == piece else self._empty(target.numel())
                if other != piece:
                    transfers.receive_last(summed, first + other)
                transfers.afterwards.append(partial(target.copy_, summed.view(target.shape)))
        if rank in owners:
            transfers.afterwards.append(partial(self._finish, index))

    def _add_experts(self, index: int, holders: dict[int, int], transfers: Transfers) -> None:
        """Each worker of a group adds up its slice of the group's gradients of experts."""
        rank = self._group.rank
        parameter = self._parameters[index]
        group = self._dispatcher.group
        count = parameter.numel() // len(group)
        computed = self._dispatcher.gradients.pop(parameter, {})
        own = self._own.pop(index, None)
        # If this item has gathered the experts, it has their whole gradient.
        pieces = () if own is None or holders[rank] else torch.split(own, count)
        for peer, piece in zip(group, pieces):
            if peer == rank:
                computed[rank] = piece
            else:
                transfers.send(piece, peer)
        for lane in group:
            if lane != rank and holders.get(lane) is False:
                computed[lane] = transfers.receive_like(count, parameter, lane)
        nothing = zeros(count, self._device)
        lanes = range(group.start, max(min(group.stop, self._item.ranks), group.start + 1))
        terms = [computed.get(lane, nothing) if lane in holders else nothing for lane in lanes]
        is_final = len(group) == self._group.size
        out = self._view(self._lane.flat, index).view(-1) if is_final else self._empty(count)
        transfers.afterwards.append(partial(tree_sum, terms, out))
        if is_final:
            transfers.afterwards.append(partial(self._finish, index))
        else:
            self._relayed[index] = out

    def _finish(self, index: int) -> None:
        begin, end = self._offsets[index : index + 2]
        if (padding := begin + self._shapes[index].numel()) < end:
            self._lane.flat[padding:end].zero_()
        if self._lane.flat.is_cpu:
            self._trimmer.add((end - begin) * self._lane.flat.itemsize)
        if self._item.listener and begin < end:
            self._item.listener.on_final(begin, end)
