"""The times that a journal (common/journal) covers: since a save, a block, and a single write.

All journals of a run lie in its folder `undo`. recording.py is the entry.
"""
