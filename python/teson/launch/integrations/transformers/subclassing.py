"""Runs transformers.Trainer and its subclasses on the job, without a change to the script.

Each trainer sees a world size of 1. The trainer's class is replaced by a subclass with two mixins.
DistributedStepMixin precedes the script's class in the MRO, so that the script's `training_step`
runs within an item. LifecycleMixin comes directly before Trainer.
"""

from __future__ import annotations

import functools

from teson.launch.compat import ACCELERATE, TRAINER
from teson.launch.integrations import trl

from .callbacks import JobCallbackHandler, LineProgressCallback
from .data import skip_batches
from .lifecycle import LifecycleMixin
from .trainer import DistributedStepMixin


def adapt() -> None:
    """Patches Trainer, so that every trainer that the script constructs gets the mixins."""
    from transformers.trainer import Trainer

    inner = type("Trainer", (LifecycleMixin, Trainer), {})

    @functools.cache
    def adapted(cls: type) -> type:
        if issubclass(cls, DistributedStepMixin):
            return cls
        TRAINER.check()
        ACCELERATE.check()
        # transformers before 5.25 lacks this method.
        if not hasattr(Trainer, "get_resumed_dataloader"):
            TRAINER.wrap("transformers.trainer:skip_first_batches")(skip_batches)
        own_class = [] if cls is Trainer else [cls]
        bases = (*trl.mixins_for(cls), DistributedStepMixin, *own_class, inner)
        names = {"__module__": cls.__module__, "__qualname__": cls.__qualname__}
        return type(cls)(cls.__name__, bases, names)  # type: ignore[no-any-return, misc]

    new: object = staticmethod(lambda cls, *_, **__: object.__new__(adapted(cls)))
    TRAINER.replace("transformers.trainer:Trainer.__new__", new)
    TRAINER.replace("transformers.trainer:CallbackHandler", JobCallbackHandler)
    TRAINER.replace("transformers.trainer:DEFAULT_PROGRESS_CALLBACK", LineProgressCallback)
