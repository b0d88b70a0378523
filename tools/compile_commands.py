"""The command that compiles each source of a build, also of a unity build."""

from __future__ import annotations

import json
import re
from pathlib import Path


def compile_commands(build: Path) -> list[dict[str, str]]:
    """The entries of compile_commands.json, with each unity file replaced by its sources."""
    entries = []
    for entry in json.loads((build / "compile_commands.json").read_text()):
        unit = entry["file"]
        sources = [unit]
        if Path(unit).parent.name == "Unity":
            sources = re.findall(r'^#include "(.*)"', Path(unit).read_text(), re.MULTILINE)
        for source in sources:
            command = entry["command"].replace(unit, source)
            entries.append({**entry, "file": source, "command": command})
    return entries
