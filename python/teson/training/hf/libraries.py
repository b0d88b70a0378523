"""Imports transformers and peft, which are optional."""

import importlib
from typing import Any

from teson.common.problems import InputError, how_to_install


def need(package: str) -> Any:
    """Imports transformers or peft, or says how to install them."""
    try:
        module = importlib.import_module(package)
        if package != "transformers" or int(module.__version__.split(".")[0]) >= 5:
            return module
        problem = f"version 5 or newer, found {module.__version__}"
    except ImportError as error:
        problem = str(error)
    remedy = how_to_install(__file__)
    raise InputError(f"this model needs the Python package {package} ({problem}); {remedy}")
