"""Takes a script's files back to an earlier moment, for `teson launch` and `teson torchrun`.

journal.py keeps and restores the versions. The other modules find the changes that raise no audit
event: writes to files that stay open, to databases, and by other programs.
"""
