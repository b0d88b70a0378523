"""Runs one cell in a real Jupyter kernel: twice, after a restart, and after a crash."""

import os
import pathlib
import signal
import sys
import time

from jupyter_client.manager import start_new_kernel

SECONDS_MAX = 600


def run(code):
    reply = client.execute_interactive(code, timeout=SECONDS_MAX)
    assert reply["content"]["status"] == "ok", reply["content"]


def restart():
    manager.restart_kernel()
    client.wait_for_ready(SECONDS_MAX)


cell = pathlib.Path(sys.argv[1]).read_text()
os.environ["JUPYTER_RUNTIME_DIR"] = os.environ["IPYTHONDIR"] = os.path.abspath("jupyter")
manager, client = start_new_kernel(startup_timeout=SECONDS_MAX)
run(cell)
run(cell)
restart()
run(cell)
os.kill(manager.provisioner.pid, signal.SIGKILL)
print("the kernel was killed", flush=True)
while not os.path.exists("go"):
    time.sleep(0.05)
restart()
run(cell)
run("job.kill()")
client.stop_channels()
manager.shutdown_kernel()
