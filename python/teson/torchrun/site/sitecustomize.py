"""Python imports this as a rank starts. It attaches the probe, and then leaves no trace in sys.path
or the environment, so that the script's own subprocesses are left alone."""

import contextlib
import importlib
import os
import sys

_here = os.path.dirname(__file__)
_others = [each for each in os.environ.pop("PYTHONPATH", _here).split(":") if each != _here]
if _others:
    os.environ["PYTHONPATH"] = ":".join(_others)
sys.path[:] = [each for each in sys.path if each != _here]

sys.path.insert(0, os.path.normpath(os.path.join(_here, "../../..")))
try:
    importlib.import_module("teson.torchrun.rank").attach()
finally:
    del sys.path[0]
    # This module has hidden the environment's own.
    _own = sys.modules.pop(__name__)
    with contextlib.suppress(ModuleNotFoundError):
        importlib.import_module(__name__)
    sys.modules.setdefault(__name__, _own)
