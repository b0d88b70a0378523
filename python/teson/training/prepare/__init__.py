"""The child process in which `teson` uses Python's libraries before the first step.

It downloads from the Hugging Face Hub, reads structured data sets and renders chat templates.
Its parent is `data::PythonHelper`. Nothing in this package is a public interface.
"""
