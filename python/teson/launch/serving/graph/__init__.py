"""Saves and restores an actor's attributes as one object graph (launch/graph)."""
