"""Puts transformers.Trainer and its subclasses on the job, without a change to the script.

Each trainer believes that it is alone. Its class is replaced by one with DistributedStepMixin
before all others, so that a subclass's `training_step` runs within an item, and with LifecycleMixin
right before Trainer.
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
    """Makes every Trainer that the script constructs an instance of such a class."""
    from transformers.trainer import Trainer

    inner = type("Trainer", (LifecycleMixin, Trainer), {})

    @functools.cache
    def adapted(cls: type) -> type:
        if issubclass(cls, DistributedStepMixin):
            return cls
        TRAINER.check()
        ACCELERATE.check()
        if not hasattr(Trainer, "get_resumed_dataloader"):  # before 5.25
            TRAINER.wrap("transformers.trainer:skip_first_batches")(skip_batches)
        own_class = [] if cls is Trainer else [cls]
        bases = (*trl.mixins_for(cls), DistributedStepMixin, *own_class, inner)
        names = {"__module__": cls.__module__, "__qualname__": cls.__qualname__}
        return type(cls)(cls.__name__, bases, names)  # type: ignore[no-any-return, misc]

    new: object = staticmethod(lambda cls, *_, **__: object.__new__(adapted(cls)))
    TRAINER.replace("transformers.trainer:Trainer.__new__", new)
    TRAINER.replace("transformers.trainer:CallbackHandler", JobCallbackHandler)
    TRAINER.replace("transformers.trainer:DEFAULT_PROGRESS_CALLBACK", LineProgressCallback)
