"""Restores object identity, which saved values lack: aliases, and keys such as `id(parameter)`."""
