"""Mixtures of experts, for `teson train` and `teson launch` alike (docs/guides/parallelism.md)."""
