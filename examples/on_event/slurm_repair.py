#!/usr/bin/env python3
"""Drains faulty nodes for repair, or with --reboot has SLURM reboot them once they are idle.

teson launch --nodes 16 --spares 1 --on-event examples/on_event/slurm_repair.py train.py

SLURM allows this only to its administrators, so most sites put sudo before scontrol.
"""

import json
import re
import subprocess
import sys

event = json.load(sys.stdin)
# To scontrol, "ALL" and "n[1-9]" are many nodes.
nodes = ",".join(h for h in event["hosts"] if re.fullmatch(r"\w[\w.-]*", h) and h.upper() != "ALL")
if event["event"] == "host_faulty" and nodes:
    if "--reboot" in sys.argv:
        action = ["reboot", "ASAP", "nextstate=resume", f"reason=teson: {event['run']}", nodes]
    else:
        action = ["update", f"nodename={nodes}", "state=drain", f"reason=teson: {event['run']}"]
    subprocess.run(["scontrol", *action], check=True)
