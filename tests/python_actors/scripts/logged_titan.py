"""logged_titan.py SCRIPT …: runs a script of the torchrun tests with torchtitan's log turned on."""

import logging
import os
import runpy
import sys

logging.basicConfig(level=logging.INFO, format="%(message)s")
logging.getLogger("torchft").setLevel(logging.WARNING)
os.environ["TORCHELASTIC_RESTART_COUNT"] = "0"
del sys.argv[0]
sys.path.insert(0, os.path.dirname(sys.argv[0]))
runpy.run_path(sys.argv[0], run_name="__main__")
