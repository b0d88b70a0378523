"""Lets only the main process's files land, and land whole, whichever workers run a guarded block.

writer.py is the entry. A *follower* is a worker that runs the block but is not the main process.
"""
