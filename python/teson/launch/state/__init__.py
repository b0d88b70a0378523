"""Finds, compares, serializes and restores the state of a script."""
