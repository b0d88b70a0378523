"""Reads a checkpoint as docs/formats/checkpoint.md describes it, with none of the program's code."""

import json
import re


def newest(folder):
    """The newest checkpoint's manifest meta and the bytes of its section "weights"."""
    found = []
    for entry in folder.iterdir():
        match = re.fullmatch(r"inc-(\d+)-step-(\d+)", entry.name)
        if match:
            found.append(((int(match[1]), int(match[2])), entry))
    checkpoint = max(found)[1]
    body = json.loads((checkpoint / "manifest.json").read_text())["checkpoint"]
    section = next(s for s in body["sections"] if s["name"] == "weights")
    stored = b"".join((checkpoint / file["name"]).read_bytes()[4096:4096 + file["bytes"]] for file in section["files"])
    assert len(stored) == section["bytes"]
    weights = bytearray(len(stored))
    at = 0
    for piece in section.get("pieces", [{"offset": 0, "bytes": len(stored)}]):
        weights[piece["offset"]:piece["offset"] + piece["bytes"]] = stored[at:at + piece["bytes"]]
        at += piece["bytes"]
    for matrix in section.get("blocked", []):
        first, rows, blocks, size = (matrix[key] for key in ("offset", "rows", "blocks", "bytes"))
        starts = [first + (block * rows + row) * size for row in range(rows) for block in range(blocks)]
        weights[first:first + rows * blocks * size] = b"".join(weights[start:start + size] for start in starts)
    return body["meta"], bytes(weights)
