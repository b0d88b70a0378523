"""Implements sharded tensors, and the transfers between the workers of a replica."""
