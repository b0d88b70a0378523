"""Calls from a lower layer to a higher one. teson/__init__.py, above all layers, connects them."""

from __future__ import annotations

from collections.abc import Callable


class HigherLayers:
    # `HostMesh.spawn_replicated` belongs to teson.actor, on which teson.replicated is built.
    spawn_replicated: Callable[..., object]


higher = HigherLayers()
