"""Gives a script one main process, although any worker may die.

See docs/reference/launch.md#the-main-process.
"""
