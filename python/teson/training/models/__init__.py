"""A user's PyTorch module on its two routes: exported to our graph, or run eagerly with hooks.

Nothing in this package is a public interface.
"""
