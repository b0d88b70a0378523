"""Manages a worker's process: the native library, output, random numbers and heap."""
