"""Sends the operations that items have recorded (stand_ins.py), and performs them in order."""

from __future__ import annotations

from typing import Any

import torch

from teson.launch.state.census import Census
from teson.launch.state.holders import Holder, Path, Table, can_undo
from teson.launch.state.packing import Packer, Unpacker
from teson.launch.state.variables import ATOMS

from .stand_ins import FUNCTIONS, GUESSES, IN_PLACE, Operation, Result, can_stand_in_for

# An operation's name and meter, and each operand with its kind: "result", "holder" or "value".
PackedOperation = tuple[str, Path, list[tuple[str, Any]]]


def packed(operation: Operation, packer: Packer) -> PackedOperation:
    """Raises NotData or TooLarge if an operand cannot be sent."""

    def pack(operand: Any) -> tuple[str, Any]:
        if issubclass(type(operand), Holder):
            return "holder", operand.path()
        return ("result", *operand) if type(operand) is Result else ("value", packer.pack(operand))

    return operation.name, operation.meter, list(map(pack, operation.operands))


class Replay:
    """Changes the script's objects, but not the census's records, which can thus undo that."""

    def __init__(self, census: Census) -> None:
        self._census = census
        self._unpacker = Unpacker(census)
        self.touched: set[Holder] = set()  # what the operations may have changed

    @torch.no_grad()
    def perform(self, operations: list[PackedOperation]) -> Path | None:
        """Performs one item's operations. Returns a meter that the item has got wrong, if any."""
        self._unpacker.begin()
        results: list[Any] = []
        stored: set[int] = set()
        for name, meter, operands in operations:
            try:
                operation = Operation(name, meter, [self._unpacked(*each) for each in operands])
                arguments = operation.arguments(results)
                if not self._may_touch(name, arguments[0]):
                    return meter
                results.append(FUNCTIONS[name](*arguments))
            except Exception:  # In order, the script gets that exception itself.
                return meter
            # The item may have read an object that it has stored, and changed through the meter.
            if not _is_as_assumed(name, results[-1]) or id(results[-1]) in stored:
                return meter
            is_own = type(operation.operands[-1]) not in (Result, *ATOMS)
            if is_own and name in ("setitem", "append"):
                stored.add(id(arguments[-1]))
        return None

    def _unpacked(self, kind: str, operand: Any) -> Any:
        if kind == "result":
            return Result(operand)
        return self._census.find(operand) if kind == "holder" else self._unpacker.unpack(operand)

    def _may_touch(self, name: str, target: Any) -> bool:
        """Other objects would run their own code, and a large array could not be restored."""
        if name == "store":
            self.touched.add(target)
        holder = self._census.holders.get(id(target))
        if holder and (name in IN_PLACE or type(holder) is Table):  # A defaultdict grows on reads.
            self.touched.add(holder)
        is_large = holder and not can_undo(holder)
        return name in ("load", "store") or (can_stand_in_for(target) and not is_large)


def _is_as_assumed(name: str, result: object) -> bool:
    """Whether a guess was right, and a stand-in has not hidden a None or a flag from `is`."""
    if name in GUESSES:
        return result is True
    return name not in ("load", "getitem", "get", "setdefault") or can_stand_in_for(result)
