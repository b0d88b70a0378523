"""The ranks that compute one item together, and the transfers between them."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterable, Sequence
from functools import partial

import torch
from torch import Tensor

from teson.common.transfers import Transfers
from teson.launch import Refusal
from teson.launch.state.values import digest, on_host

_WORD = 4  # The transports carry floats.


class SplitGroup:
    """One rank's view of its group. All ranks must make the same calls in the same order.

    A transfer needs no negotiation, and does not wait for the weights that are being prefetched."""

    def __init__(self, native: ctypes.CDLL, rank: int, size: int, cuts_layers: bool) -> None:
        """`cuts_layers` means tensor parallelism."""
        self.cuts_layers = cuts_layers
        self.option = "--tensor-parallel" if cuts_layers else "--context-parallel"  # for messages
        self.rank = rank
        self.size = size
        self.item: object = None  # a token of the running item, or None between items
        self.before_transfer: Callable[[], None] | None = None  # A block's check sets it.
        self._native = native

    def sizes(self, length: int) -> list[int]:
        """Returns how many of a sequence's tokens each rank has."""
        ends = [length * rank // self.size for rank in range(self.size + 1)]
        return [end - begin for begin, end in zip(ends, ends[1:])]

    def own_part(self, whole: Tensor, dim: int) -> Tensor:
        """Returns a view of this rank's tokens."""
        sizes = self.sizes(whole.size(dim))
        return whole.narrow(dim, sum(sizes[: self.rank]), sizes[self.rank])

    def all_to_all(self, pairs: Iterable[tuple[Sequence[Tensor], Sequence[Tensor]]]) -> None:
        """Runs several all-to-alls at once. A pair has what to send and what to fill, by rank."""
        if self.before_transfer:
            self.before_transfer()
        transfers = Transfers()
        for sources, targets in pairs:
            for peer, (source, target) in enumerate(zip(sources, targets)):
                if peer == self.rank:
                    target.copy_(source)
                    continue
                if not _can_travel(source):
                    source = source.clone(memory_format=torch.contiguous_format)
                transfers.send(source.view(-1), peer)
                if _can_travel(target):
                    transfers.receive(target, peer)
                else:
                    flat = transfers.receive_like(target.numel(), target, peer)
                    transfers.afterwards.append(partial(target.copy_, flat.view(target.shape)))
        self._native.teson_script_exchange_activations(*transfers.calls())
        transfers.complete()

    def all_gather(self, own: Tensor, length: int) -> Tensor:
        """Joins all ranks' tokens along dimension 1, without autograd."""
        whole = own.new_empty(len(own), length, *own.shape[2:])
        self.all_to_all(
            [([own.contiguous()] * self.size, torch.split(whole, self.sizes(length), 1))]
        )
        return whole

    def sum(self, own: Tensor) -> Tensor:
        return self.all_gather(own[None, None], self.size).sum((0, 1))

    def expect_equal(self, value: object, subject: str) -> None:
        """Raises Refusal unless all ranks have the same `value`, which messages call `subject`."""
        own = torch.tensor([[digest(on_host(value)) >> 1]], device="cpu")
        if not (self.all_gather(own, self.size) == own).all():
            raise Refusal(
                f"the workers that split a microbatch have different {subject}. With "
                f"{self.option}, each of them loads and runs the microbatch, so it must not "
                "depend on the time, the process, or a random generator without a seed"
            )

    def wait(self) -> None:
        """Ends the process if a transfer on the device has failed, and so delivered garbage."""
        self._native.teson_script_wait_for_activations()


def _can_travel(tensor: Tensor) -> bool:
    """Whether the transports can use the tensor's own memory."""
    return tensor.is_contiguous() and tensor.data_ptr() % _WORD == 0 == tensor.nbytes % _WORD


current: SplitGroup  # It exists only if the run splits its items.
