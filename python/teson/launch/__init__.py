"""Scripts that keep their own training loop: `teson launch` and `teson.join` (docs/launch.md)."""


class Refusal(RuntimeError):
    """The script does something that would give a wrong result on several workers."""
