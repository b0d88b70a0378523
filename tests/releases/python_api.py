"""python_api.py [FILE…]: checks that the imported package accepts every call that a FILE allows.

Without a file, it prints one: the public names, each with its parameters if it is callable.
"""

import inspect
import json
import pathlib
import sys

import teson
import teson.actor
import teson.hf
import teson.job
import teson.rdma
import teson.replicated
import teson.spmd


def parameters_of(thing):
    """As they are written, without annotations: ["run", "*", "wait=True"]."""
    if not inspect.isfunction(thing):
        return []
    parameters = inspect.signature(thing).parameters.values()
    bare = inspect.Signature([each.replace(annotation=each.empty) for each in parameters])
    return [part for part in str(bare)[1:-1].split(", ") if part]


def members_of(cls):
    own = [base for base in cls.__mro__ if base.__module__.startswith("teson")]
    names = {name for base in own for name in (*vars(base), *vars(base).get("__annotations__", ()))}
    return sorted(name for name in names if not name.startswith("_"))


def public_names():
    things = {"teson.PROGRAM": teson.PROGRAM, "teson.hf.causal_lm": teson.hf.causal_lm}
    for package in (teson, teson.actor, teson.job, teson.rdma, teson.replicated, teson.spmd):
        for name in package.__all__:
            path, thing = f"{package.__name__}.{name}", getattr(package, name)
            things[path] = thing
            for member in members_of(thing) if inspect.isclass(thing) else ():
                things[f"{path}.{member}"] = getattr(thing, member, None)
    job = type(teson.join())
    things |= {f"teson.join().{member}": getattr(job, member, None) for member in members_of(job)}
    return {path: parameters_of(thing) for path, thing in things.items()}


def extends(parameters, released):
    """Later versions may only append parameters that have a default, or give one a default."""
    if released and released[-1].startswith("**") and released[-1] == parameters[-1]:
        parameters, released = parameters[:-1], released[:-1]
    added = parameters[len(released) :]
    kept = [old for old, new in zip(released, parameters) if old in (new, new.partition("=")[0])]
    return kept == released and all("=" in p or "*" in p for p in added)


def faults(released):
    today = public_names()
    for path, parameters in released.items():
        if path not in today:
            yield f"{path} is gone"
        elif not extends(today[path], parameters):
            yield f"{path} took ({', '.join(parameters)}), and takes ({', '.join(today[path])})"


if len(sys.argv) > 1:
    records = [json.loads(pathlib.Path(file).read_text()) for file in sys.argv[1:]]
    sys.exit("\n".join(fault for record in records for fault in faults(record)) or 0)
lines = (f" {json.dumps(path)}: {json.dumps(each)}" for path, each in public_names().items())
print("{\n" + ",\n".join(lines) + "\n}")
