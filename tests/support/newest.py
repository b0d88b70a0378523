"""Environments with the wheel and the newest releases of everything else, in build/newest.

The manual's own commands install them. Each is made once a day, and all tests share it.
"""

from __future__ import annotations

import datetime
import os
import re
import shutil
import subprocess
import sys

from baselines import locked
from user import SOURCE, run
from wheels import built_wheel, fingerprint

FOLDER = SOURCE / "build/newest"
# Tesón's warnings about a library that it does not fit.
MISFITS = re.compile(r".*(not checked in full|this release of|cannot work with|internal error).*")


def manual_commands() -> list[str]:
    """Returns each `pip install` of the manual that names something to install."""
    commands = []
    for page in (SOURCE / "README.md", *sorted((SOURCE / "docs").rglob("*.md"))):
        for found in re.findall(r"\bpip install [^`&#\n]*", page.read_text()):
            if not all(word.startswith("-") for word in found.split()[2:]) and "…" not in found:
                commands.append(found.strip())
    return list(dict.fromkeys(commands))


def manual_command(pattern: str) -> str:
    found = [command for command in manual_commands() if re.search(pattern, command)]
    assert found, f"the manual has no install command like {pattern}"
    return found[0]


class Environment:
    """A virtual environment in which `command` has run. Without a `base`, it was empty before.

    Otherwise it sees the packages of `base`, which saves a copy of torch. pip then leaves `base`
    unchanged, and installs here whichever other releases `command` needs.
    """

    def __init__(self, name: str, command: str, base: Environment | None = None) -> None:
        self.folder = FOLDER / name
        self.python = self.folder / "bin/python"
        self._base = base
        FOLDER.mkdir(parents=True, exist_ok=True)
        with locked(self.folder):
            self._once("command", f"{datetime.date.today()} {command}", lambda: self._make(command))
            self._once("wheel", fingerprint([built_wheel()]), self._install_wheel)

    def variables(self) -> dict[str, str]:
        """Those of a user who has activated this environment, and has no checkout on a path."""
        ours = ("PYTHON", "TESON")
        variables = {name: value for name, value in os.environ.items() if not name.startswith(ours)}
        variables["PATH"] = f"{self.folder / 'bin'}:{variables['PATH']}"
        variables["PIP_NO_COMPILE"] = "0"  # For pip, that means --no-compile.
        return variables | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}

    def shell(self, command: str) -> str:
        """Runs a command of the manual in the clone, where $wheel names the wheel."""
        variables = self.variables() | {"wheel": str(built_wheel())}
        return run("bash", "-ec", command, cwd=SOURCE, env=variables)

    def _once(self, name: str, state: str, function) -> None:
        stamp = self.folder / f"{name}.stamp"
        if not stamp.exists() or stamp.read_text() != state:
            function()
            stamp.write_text(state)

    def _make(self, command: str) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)
        if self._base is None:
            run(sys.executable, "-m", "venv", self.folder)
        else:
            run(sys.executable, "-m", "venv", "--without-pip", self.folder)
            (own,) = self.folder.glob("lib/*/site-packages")
            theirs = self._base.folder / own.relative_to(self.folder)
            (own / "base.pth").write_text(f"import site; site.addsitedir({str(theirs)!r})")
            pip = self.folder / "bin/pip"
            pip.write_text(f'#!/bin/sh\nexec "{self.python}" -m pip "$@"\n')
            pip.chmod(0o755)
        self.shell(command)
        (self.folder / "releases.txt").write_text(self.shell("pip list --format=freeze"))

    def _install_wheel(self) -> None:
        """Gives each environment the wheel of the present build, and a `teson` for its Python."""
        self.shell('pip install --force-reinstall --no-deps "$wheel"')


def for_scripts() -> Environment:
    """The wheel alone, and so the newest torch."""
    return Environment("scripts", manual_command(r'install "\$wheel"$'))


def with_libraries(*names: str) -> Environment:
    return Environment("-".join(names), f"pip install {' '.join(names)}", for_scripts())


def for_train() -> Environment:
    return Environment("train", manual_command(r"wheel.*\[train\]"))


def for_fine_tuning() -> Environment:
    return Environment("fine-tuning", manual_command(r"wheel.*\[train,hf\]"), for_train())


def for_torchft() -> Environment:
    return Environment("torchft", manual_command(r"install \W?torchft"), for_scripts())


class User:
    """Runs programs of an environment in a test's folder."""

    def __init__(self, case, environment: Environment) -> None:
        self.folder = case.folder
        self._environment = environment
        print((environment.folder / "releases.txt").read_text())  # pytest shows it on a failure.

    def run(self, *command: object, **variables: object) -> str:
        more = {name: str(value) for name, value in variables.items()}
        said = run(
            *map(str, command),
            cwd=self.folder,
            env=self._environment.variables() | more,
            stdin=subprocess.DEVNULL,
            timeout=3000,
        )
        assert not MISFITS.search(said), said
        return said

    def job(self, command: str, name: str, *words: object, **variables: object) -> str:
        """Runs `teson COMMAND` with the run folder `name`."""
        options = ["--run-dir", name, "--set=cluster.heartbeat_ms=1000"]
        return self.run("teson", *command.split(), *options, *words, **variables)
