"""Builds a proc's command, and gives the proc the main program's arguments, path and folder.

A proc normally runs the main program's Python. Under `teson run --container`, the main program is
outside the container, so a proc uses the image's Python, libraries and Tesón instead.
"""

from __future__ import annotations

import json
import os
import pathlib
import site
import sys
import sysconfig

from .. import services
from ..native import PACKAGE
from . import gpus

# With this folder on the module path, `import monarch` loads Tesón.
MONARCH_FOLDER = str(PACKAGE / "monarch" / "site")

_PROGRAM_VARIABLE = "TESON_ACTOR_PROGRAM"
_PROC_MAIN = (
    "import sys; sys.path[0:0] = sys.argv[1:2]; sys.path = [p for p in sys.path if p]; "
    "from teson.actor.process import serve; serve()"
)


def command(name: str, in_container: bool) -> list[str]:
    """Returns a proc's command. The last argument only shows the mesh's name in `ps`."""
    if in_container:
        return ["/usr/bin/env", "teson", "run", "-m", __name__, name]
    return [sys.executable, "-u", "-c", _PROC_MAIN, str(PACKAGE.parent), name]


def environment(in_container: bool) -> dict[str, str]:
    """Returns the environment variable that describes the main program to `adopt_program`."""
    program = {
        "argv": sys.argv,
        "path": _users_path() if in_container else sys.path,
        "cwd": os.getcwd(),
        "id": services.program_id,
        "python": sysconfig.get_python_version() if in_container else None,
        "in_container": in_container,
        "aliases_monarch": "teson.monarch.aliases" in sys.modules or MONARCH_FOLDER in sys.path,
    }
    return {_PROGRAM_VARIABLE: json.dumps(program, default=str)}


def adopt_program() -> None:
    """Gives this proc the main program's `sys.argv`, `sys.path` and working directory."""
    program = json.loads(os.environ.pop(_PROGRAM_VARIABLE))
    sys.argv = program["argv"]
    services.program_id = program["id"]
    gpus.hide_reserved()
    if program["in_container"]:
        _check_python(program["python"])
        sys.path = program["path"] + sys.path
    else:
        sys.path = program["path"]
    if program["aliases_monarch"]:
        sys.path.insert(0, MONARCH_FOLDER)
        os.environ["PYTHONPATH"] = python_path_with_monarch()
    try:
        os.chdir(program["cwd"])
    except OSError as error:
        print(f"teson: staying in {os.getcwd()}: {error}", file=sys.stderr)


def python_path_with_monarch() -> str:
    """Returns the PYTHONPATH under which `import monarch` loads Tesón."""
    return os.pathsep.join([MONARCH_FOLDER, *_python_path_without(MONARCH_FOLDER)])


def hide_installation() -> None:
    """Takes the folders that `teson run` has added off PYTHONPATH, which a container inherits.

    One of those folders may be this Python's site-packages, which would shadow the image's.
    """
    os.environ["PYTHONPATH"] = os.pathsep.join(
        _python_path_without(MONARCH_FOLDER, str(PACKAGE.parent))
    )


def _python_path_without(*unwanted: str) -> list[str]:
    folders = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    return [folder for folder in folders if folder and folder not in unwanted]


def _users_path() -> list[str]:
    """Returns sys.path without the standard library and the installed packages."""
    installed = [sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages()]
    return [
        folder
        for folder in map(str, sys.path)
        if folder not in (MONARCH_FOLDER, str(PACKAGE.parent))
        and not any(map(pathlib.Path(folder).is_relative_to, installed))
    ]


def _check_python(outside: str) -> None:
    """Requires the main program's version of Python, since messages may hold its bytecode."""
    inside = sysconfig.get_python_version()
    if inside != outside:
        sys.exit(
            f"teson: --container: the image has Python {inside}, but the program runs on "
            f"{outside}; set TESON_PYTHON to a Python {inside} outside the container"
        )
