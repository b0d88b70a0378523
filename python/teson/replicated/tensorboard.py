"""Encodes the records of TensorBoard's event files, without TensorBoard.

A record is a protobuf `Event` (tensorflow/core/util/event.proto), with its length and checksums.
"""

from __future__ import annotations

import ctypes
import functools
import math
import struct


@functools.cache
def _crc_of_byte(byte: int) -> int:
    for _ in range(8):
        byte = byte >> 1 ^ (0x82F63B78 if byte & 1 else 0)
    return byte


def _masked_crc32c(data: bytes) -> bytes:
    crc = 0xFFFFFFFF
    for byte in data:
        crc = _crc_of_byte((crc ^ byte) & 0xFF) ^ crc >> 8
    crc ^= 0xFFFFFFFF
    return struct.pack("<I", ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF)


def _varint(number: int) -> bytes:
    if number < 0x80:
        return bytes([number])
    return bytes([number & 0x7F | 0x80]) + _varint(number >> 7)


def _field(number: int, data: bytes) -> bytes:
    return bytes([number << 3 | 2]) + _varint(len(data)) + data


def _record(seconds: float, step: int, what: bytes) -> bytes:
    event = b"\x09" + struct.pack("<d", seconds) + b"\x10" + _varint(step) + what
    length = struct.pack("<Q", len(event))
    return length + _masked_crc32c(length) + event + _masked_crc32c(event)


def beginning(seconds: float) -> bytes:
    """Names the format, and makes TensorBoard drop what it has read of an earlier file."""
    version = _record(seconds, 0, _field(3, b"brain.Event:2"))
    return version + _record(seconds, 0, _field(7, b"\x08\x01"))


def scalars(seconds: float, step: int, numbers: dict[str, float | None]) -> bytes:
    summary = b""
    for name, number in dict(numbers).items():
        value = bytes(ctypes.c_float(math.nan if number is None else number))
        summary += _field(1, _field(1, name.encode(errors="replace")) + b"\x15" + value)
    return _record(seconds, step, _field(5, summary))
