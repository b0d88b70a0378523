"""Adapts the libraries that have GPU kernels of their own."""
