"""Stand-ins for nvidia-smi and amd-smi, as shell commands. AMD's follow its amdsmi_cli sources."""

import json
import shlex

GROUPS = (
    "WARNING: User is missing the following required groups: render, video. "
    "Please add user to these groups."
)
AMD_COUNTERS = {
    "5.7": "{}",
    "6.0": "total_{}",
    "6.2": "total_{}_count",
    "7": "total_{}_count",
}
# What a checker may do that says nothing about the GPUs.
USELESS = {
    "silent": "true",
    "rubbish": r"printf 'error, 7, in, line\n[\377\033{\n[1, 2]\n'",
    "cut_short": r"""printf '[\n    {"gpu": 0},\n'""",
    "raises": f"echo 'RuntimeError: {GROUPS}' >&2; exit 1",
    "cannot_load": "echo 'libtorch.so: cannot open shared object file' >&2; exit 127",
    "killed": "kill -KILL $$",
}


def nvidia_smi(errors):
    """`errors` has each GPU's number of uncorrectable ones."""
    row = "echo '00000000:{:02X}:00.0, {}, Not Active, Not Active, P0'"
    return "; ".join(row.format(26 + gpu, count) for gpu, count in enumerate(errors))


def amd_smi(errors, release="7"):
    name = AMD_COUNTERS[release].format
    answer = [
        {"gpu": gpu, "ecc": {name("correctable"): 3, name("uncorrectable"): count}}
        for gpu, count in enumerate(errors)
    ]
    if release == "7":
        answer = {"cpu_data": [], "core_data": [], "gpu_data": answer}
    elif release in ("5.7", "6.0") and len(errors) == 1:
        (answer,) = answer
    return f"echo '{GROUPS}'; echo {shlex.quote(json.dumps(answer, indent=4))}"


def write_program(path, commands):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{commands}\n")
    path.chmod(0o755)
    return path
