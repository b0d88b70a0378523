"""Moves a module's weights from a learner straight to generators.

1. receiver.py: a generator opens a port, and asks the learner to connect to it. Only this request
   passes through the main program. grouping.py joins the requests of a group into one call.
2. sender.py: the learner's leader reads one tensor at a time, within a single read-only call, so
   all tensors are of one step. It broadcasts them between GPUs (nccl.py), or else leaves copies to
   a thread for each generator.
3. If the connection breaks, the generator asks again, and starts over.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Callable

from teson.actor import Actor
from teson.actor.actor_mesh import ActorMesh

if TYPE_CHECKING:
    import torch


def pull_weights(
    learner: Actor,
    name: str,
    *,
    into: torch.nn.Module | Callable[[Iterator[tuple[str, torch.Tensor]]], object],
    group_size: int = 1,
    skip_frozen: bool = False,
) -> int | None:
    """Copies one whole version of a learner's module to this process, tensor by tensor.

    A module gets the trainable parameters, and the other tensors that differ from its own.

    Args:
        learner: A replicated actor, or one ordinary actor.
        name: The learner's attribute that holds the module, such as "policy" or "models.actor".
        into: A module with the same names and shapes. Or a function such as vLLM's `load_weights`,
            which takes an iterator over the names and tensors of the whole state_dict. After a
            failure of the learner, the function is called again from the start.
        group_size: How many generators make this call together. They share one broadcast, and wait
            up to five seconds for each other.
        skip_frozen: Leaves out the parameters that require no gradient, such as LoRA's base model.
    Returns:
        The number of steps that these weights have had, or None if the learner is an ordinary actor
        that has not called `teson.join()`.
    Raises:
        ValueError: The names or shapes differ. The module is unchanged.
        ActorError: The learner has no such module.
        ConnectionError: Eight transfers in a row have failed. If any error leaves a part of a
            version in the module, or in the module whose method `into` is, that module's forward
            pass raises until a later call succeeds.
    """
    if not isinstance(learner, ActorMesh) or len(learner) != 1:
        raise TypeError(f"pull_weights: expected one actor as the learner, found {learner!r}")
    if not isinstance(name, str):
        raise TypeError(f"pull_weights: expected an attribute's name, found {type(name).__name__}")
    if not callable(into):
        raise TypeError(f"into: expected a module or a function, found {type(into).__name__}")
    if type(group_size) is not int or group_size < 1:
        raise ValueError(f"group_size: expected a positive integer, found {group_size!r}")
    from .receiver import pull  # The main program may have no torch.

    return pull(learner, name, into, group_size, bool(skip_frozen))
