"""Imports transformers and peft, which are optional."""

import importlib
import pathlib
import shlex
import sys
from typing import Any

from teson.prepare.problems import InputError


def need(package: str) -> Any:
    """Imports transformers or peft, or says how to install them."""
    try:
        module = importlib.import_module(package)
        if package != "transformers" or int(module.__version__.split(".")[0]) >= 5:
            return module
        problem = f"version 5 or newer, found {module.__version__}"
    except ImportError as error:
        problem = str(error)
    requirements = pathlib.Path(__file__).with_name("requirements.txt")
    command = shlex.join([sys.executable, "-m", "pip", "install", "-r", str(requirements)])
    raise InputError(
        f"this model needs the Python package {package} ({problem}); run `{command}`, "
        "or name another Python (model.python, or TESON_PYTHON)"
    )
