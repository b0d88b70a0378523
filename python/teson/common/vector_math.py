"""Avoids a race in MKL's vector math. teson/graph/parallel_for.cpp explains it."""

from __future__ import annotations

from typing import Any


def choose_vector_kernels(torch: Any) -> None:
    """To be called before any operator runs on several threads."""
    torch.ones(1).exp()
