"""The state of a script: how it is found, compared, serialized and restored."""
