"""The script as the controller has sent it to this host (teson/hosts/script_files.h)."""

from __future__ import annotations

import os
import pathlib
import sys


def current_script(script: str, run_dir: str) -> str:
    """The host's own script is preferred while it is the same, since data may lie beside it."""
    sent = pathlib.Path("/teson" if "TESON_PODS_JOB" in os.environ else run_dir, "script_copy")
    if not (copy := sent / os.path.basename(script)).is_file():
        return script
    own = pathlib.Path(script).resolve()
    modules = {path: own.parent / path.relative_to(sent) for path in sent.rglob("*.py")}
    for theirs, ours in {**modules, copy: own}.items():
        if not os.access(ours, os.R_OK) or ours.read_bytes() != theirs.read_bytes():
            print(f"teson: '{ours}' is missing or differs here; running '{copy}'", file=sys.stderr)
            return str(copy)
    return script
