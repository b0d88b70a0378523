"""The hooks for the Trainer of transformers."""
