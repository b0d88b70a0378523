"""Gives a script one main process, although any worker may die (docs/launch_main_process.md)."""
