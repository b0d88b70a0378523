"""restart_scaling.py PROGRAM NODES: a restart may take at most twice as long as on eight nodes.

The times are simulated, so they do not depend on the machine.
"""

import re
import subprocess
import sys

program, nodes = sys.argv[1:]
seconds = {}
for size in ("8", nodes):
    words = [program, "--seeds", "1", "--restart-of", size]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    (found,) = re.findall(r"own share of the restart: (\S+) s", done.stdout)
    seconds[size] = float(found)
print(seconds)
assert 0 < seconds[nodes] <= 2 * seconds["8"]
