"""Context parallelism: a *group* of ranks runs the same item, and splits its tokens in the model.

docs/internals/launch.md#context-parallelism explains how the parts fit together.
"""
