"""Saves and restores Python objects as one graph (docs/formats/checkpoint.md).

`pickle` writes the built-in containers, with their shared references and cycles. Every other object
is a *persistent id*, so the pickle names no class or function, and loading it calls none.

A restarted worker runs the script up to its loop, or the actor's constructor, and so has the
objects that this code makes, the *originals* (originals.py). A load fills an original in place, so
that closures, modules and loaders which refer to the original stay valid. An original is *opaque*
if the graph only refers to it, as to a module or a logger. The registry or the census saves what
changes inside an opaque object.

The modules `script_*` apply this to a launched script, and serving/graph to a replicated actor.
"""
