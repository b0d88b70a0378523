"""Manages a worker's process: the native library, files, output, random numbers and heap."""
