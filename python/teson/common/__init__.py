"""Errors, files and native libraries that several packages need. None of it is public."""
