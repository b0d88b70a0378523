"""`teson.hf:causal_lm`, the `model.module` of a job whose model transformers builds."""

from teson.training.hf import causal_lm

__all__ = ["causal_lm"]
