"""Context and tensor parallelism: a *group* of ranks runs one item, and splits it in the model.

docs/internals/launch.md#context-and-tensor-parallelism explains how the parts fit together.
"""
