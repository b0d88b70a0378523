"""Checkpoints in a framework's own format that its script never sees.

teson/torchrun/snapshots.h decides when a snapshot is taken, and whether it is loaded.
compile_caches.py stores the other thing that a restart would have to compute again.
"""
