"""Tells which tensors of a model must not be rounded with the rest."""

from __future__ import annotations

import re


def stays_in_fp32(model: object, tensor_name: str) -> bool:
    """Whether transformers keeps this tensor in fp32 in a 16-bit model, such as a router's bias."""
    patterns = getattr(model, "_keep_in_fp32_modules_strict", None) or ()
    return any(re.search(each, tensor_name) for each in patterns)
