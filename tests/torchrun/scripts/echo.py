"""Prints what a rank gets from its launcher."""

import json
import os
import signal
import sys

seen = {"argv": sys.argv, "path": sys.path[1:], **os.environ}
seen["blocked"] = sorted(signal.pthread_sigmask(signal.SIG_BLOCK, []))
seen["SIGTERM"] = str(signal.getsignal(signal.SIGTERM))
with open(f"{os.environ['ECHO']}{os.environ.get('RANK')}.json", "w") as file:
    json.dump(seen, file)
for stream in (1, 2):
    os.write(stream, f"echo {stream} of {os.environ.get('RANK')}\n".encode())
