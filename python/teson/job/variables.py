"""Which environment variables of a program reach the hosts of a job."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping

_SECRET = re.compile(r"TESON_(JOB_SECRET|ACTOR_SECRET|AGENT_OWNER|PROC)")
# These describe a machine, a login or a SLURM job, so a remote host keeps its own.
_OF_HOST = re.compile(
    r"(SLURM|SLURMD|SRUN|PMI|PMIX|SSH|XDG_SESSION)_.*|(CUDA|HIP|ROCR|NVIDIA)_VISIBLE_DEVICES"
    r"|GPU_DEVICE_ORDINAL|ZE_AFFINITY_MASK|HOST|HOSTNAME|HOME|USER|LOGNAME|SHELL|PWD|OLDPWD"
    r"|TMPDIR|XDG_RUNTIME_DIR|DISPLAY|DBUS_SESSION_BUS_ADDRESS|KRB5CCNAME"
)


def without_secrets() -> dict[str, str]:
    """Returns this program's variables, except Tesón's own secrets."""
    return {name: value for name, value in os.environ.items() if not _SECRET.fullmatch(name)}


def digests(variables: Mapping[str, str]) -> dict[str, str]:
    """Lets a later program see which values have changed, without storing any."""
    return {
        name: hashlib.sha256(os.fsencode(value)).hexdigest() for name, value in variables.items()
    }


def changes(
    inherited: Mapping[str, str], wanted: Mapping[str, str], is_remote: bool
) -> dict[str, str | None]:
    """Returns what agents must set, or with None remove. `inherited` has their start's digests."""
    found: dict[str, str | None] = {name: None for name in inherited if name not in wanted}
    for name, digest in digests(wanted).items():
        if inherited.get(name) != digest:
            found[name] = wanted[name]
    return {
        name: value
        for name, value in found.items()
        if not (is_remote and _OF_HOST.fullmatch(name)) and _is_text(f"{name}{value}")
    }


def _is_text(text: str) -> bool:
    """Python reads bytes that are no UTF-8 as surrogates, which JSON cannot carry."""
    return not re.search("[\ud800-\udfff]", text)
