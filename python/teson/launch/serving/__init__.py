"""The interface through which `teson.replicated` uses a launched job, to serve an actor's calls.

This module imports no torch, and so also serves the actor's front. worker.py has the part for the
job's workers. `teson.replicated` imports nothing else from `teson.launch`.
"""

from teson.launch import Refusal
from teson.launch.calls import Failure, Outcome, may_be_transient

__all__ = ["Failure", "Outcome", "Refusal", "may_be_transient"]
