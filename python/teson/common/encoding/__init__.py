"""The tagged encoding of values, for checkpoints, journals and messages. It holds no code."""
