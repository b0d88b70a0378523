"""Restores the positions of a restarted worker's loaders, iterators and generators."""
