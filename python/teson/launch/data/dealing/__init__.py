"""Deal first, then load: only the worker that computes a batch loads it.

Every worker runs a loader's sampler, and gets a DeferredBatch for each list of indices. A *load
round* then deals a step's batches as the step will. Each *owner* loads its batches, and sends a few
numbers about them to all workers.
"""
