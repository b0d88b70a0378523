"""The Python side of `teson train` and `teson.train`. None of it is a public interface."""
