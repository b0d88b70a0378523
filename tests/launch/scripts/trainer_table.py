"""Prints the table of tests/launch/trainers.md, or the rows of the trainers in the arguments."""

import collections
import os
import re
import sys
from importlib import import_module, metadata

import trainer_zoo
from restarts import restarted, result_of


def outcome(name):
    if re.search("Async|Server", name):
        return "Not tried: it needs a vLLM server"
    import_module(name.rpartition(".")[0])
    command = [trainer_zoo.__file__, os.path.abspath("model"), name]
    if expected := result_of(text := restarted(command, [])):
        if result_of(text := restarted(command, [1])) == expected and "STOPPED" in text:
            return "Bitwise identical"
    print(name, text[-1500:], file=sys.stderr, flush=True)
    if not result_of(restarted(command, [], is_launched=False)):
        return "Does not train by itself under `python`"
    is_refused = re.search("Refusal|Unsupported", text) and "STOPPED" not in restarted(command, [1])
    return "Refused before its first update" if is_refused else "FAILS"


for family in ("bert", "qwen2"):
    import_module(f"transformers.models.{family}.modeling_{family}")
rows = collections.defaultdict(list)
for path in sys.argv[1:] or trainer_zoo.names():
    library, part, *_, name = path.split(".")
    rows[f"`{library}.{part}`", outcome(path)].append(name)
packages = ("torch", "transformers", "trl", "sentence-transformers")
print(", ".join(f"{name} {metadata.version(name).split('+')[0]}" for name in packages) + ":\n")
print("| Package | Result | Classes |\n|---|---|---|")
for (package, result), classes in sorted(rows.items()):
    print(f"| {package} | {result} | {', '.join(classes)} |")
