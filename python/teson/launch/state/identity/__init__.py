"""Restores what saved values do not say: which of them are one object, or name one by its id."""
