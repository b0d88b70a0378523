"""Puts a restarted worker's loaders, iterators and generators where the others' are."""
