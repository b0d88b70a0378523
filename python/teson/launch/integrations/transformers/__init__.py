"""Runs transformers' Trainer, and its subclasses, on several workers."""
