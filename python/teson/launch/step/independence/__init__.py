"""Evidence for step/side_effects.py that a round's items do not build on each other's changes."""
