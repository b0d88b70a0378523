"""Gives the state of a script or a replicated actor to plain PyTorch."""
