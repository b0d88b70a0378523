"""What `teson launch` changes in torchdata."""

import sys

from teson.launch.compat import TORCHDATA

from .torch import journal_loaders


def adapt() -> None:
    """Journals StatefulDataLoader, which calls neither method of its base class."""
    module = "torchdata.stateful_dataloader"
    journal_loaders(
        TORCHDATA, f"{module}:StatefulDataLoader", sys.modules[module].StatefulDataLoader
    )
