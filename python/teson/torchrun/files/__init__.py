"""Keeps a restart, or a failure within a save, from harming the script's files."""
