"""Moves a module's weights from a learner straight to generators.

1. receiver.py: a generator opens a port, and asks the learner to connect to it. Only this request
   passes through the main program. grouping.py joins the requests of a group into one call.
2. sender.py: between two calls, the learner's leader reads one tensor at a time, so all tensors are
   of one version. It broadcasts them between GPUs (nccl.py). Or else it keeps a copy in host memory
   (versions.py), of which a thread for each generator sends what has changed (deltas.py).
   During a call, the leader sends the copy that it has made after the last update (publisher.py).
3. If the connection breaks, the generator asks again, and starts over.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Literal

from teson.actor import Actor
from teson.actor.actor_mesh import ActorMesh

from .protocol import Form

if TYPE_CHECKING:
    import torch


def pull_weights(
    learner: Actor,
    name: str,
    *,
    into: torch.nn.Module | Callable[[Iterator[tuple[str, Any]]], object],
    group_size: int = 1,
    skip_frozen: bool = False,
    dtype: torch.dtype | None = None,
    checkpoint_names: bool = False,
    lora: Literal["merged", "apart"] | None = None,
    cache: dict[str, torch.Tensor] | None = None,
) -> int | None:
    """Copies one whole version of a learner's module to this process, tensor by tensor.

    A module gets only the elements that have changed since the version before, or else the tensors
    that differ from its own. While a replicated actor runs a call, a pull gets the last version.

    Args:
        learner: A replicated actor, or one ordinary actor.
        name: The learner's attribute that holds the module, such as "policy" or "models.actor".
        into: A module with the same names and shapes. Or a function that takes an iterator over
            the items of the whole state_dict, with any extra state last. After a failure of the
            learner, the function is called again from the start.
        group_size: How many generators make this call together. They share one broadcast, and wait
            up to five seconds for each other.
        skip_frozen: Leaves out the parameters that require no gradient, such as LoRA's base model.
            It excludes `checkpoint_names`, since an engine rebuilds whole layers.
        dtype: The dtype in which a function gets the floating-point tensors.
        checkpoint_names: Gives a function the names and tensors that `save_pretrained` would write,
            as inference engines expect. A mixture of experts has others in memory.
        lora: For a model of PEFT. "merged" adds the active adapters to the base model's weights,
            and "apart" gives only the active adapter, under the names of its file.
        cache: A dict that you pass to each call with a function, and that keeps a copy of the
            tensors in host memory. Only what has changed then travels.
    Returns:
        The number of updates that the module has had. An ordinary actor returns its number of
        `job.accumulate` calls, or None if it has not called `teson.join()`.
    Raises:
        ValueError: The names or shapes differ. The module is unchanged.
        ActorError: The learner has no such module, or `into` and the options cannot express its
            policy, as when `into` ties two weights that differ. The module is unchanged.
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
    if dtype is not None and not getattr(dtype, "is_floating_point", False):
        raise TypeError(f"dtype: expected one such as torch.bfloat16, found {dtype!r}")
    if lora not in (None, "merged", "apart"):
        raise ValueError(f"lora: expected 'merged' or 'apart', found {lora!r}")
    if skip_frozen and checkpoint_names:
        raise ValueError(
            "skip_frozen cannot be combined with checkpoint_names, since an engine such as vLLM "
            "loses the tensors that a reloaded layer lacks; pass a cache to save that traffic"
        )
    dtype_name = None if dtype is None else str(dtype).removeprefix("torch.")
    form = Form(bool(skip_frozen), dtype_name, bool(checkpoint_names), lora)
    from .receiver import pull  # The main program may have no torch.

    return pull(learner, name, into, group_size, form, cache)
