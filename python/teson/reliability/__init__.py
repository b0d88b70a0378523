"""Reads the failure records of `teson simulate --like`. teson/reliability fits a model to them."""
