"""Keeps a seek in a `datasets.IterableDataset` from affecting the data set's later epochs.

Such a stream begins every pass at the last state that it has loaded. A restart that seeks in a
stream must clear that state, or all later epochs would lose their first rows.
"""

import weakref
from typing import Any

from teson.launch import StateDict
from teson.launch.state.variables import Variable, walk

_VARIABLES_MAX = 400
_sought = weakref.WeakSet[object]()


def is_stream(dataset: object) -> bool:
    """Whether `dataset` is a `datasets.IterableDataset`."""
    return type(dataset).__module__ == "datasets.iterable_dataset"


def note_pass(dataset: object, has_cursor: bool) -> None:
    """Prepares the streams in `dataset` for a pass, which a restart may begin at a cursor."""
    if not has_cursor and not _sought:
        return
    found = walk([Variable("", dataset)], _VARIABLES_MAX)
    for stream in filter(is_stream, (each.value for each in found)):
        if has_cursor:
            _sought.add(stream)
        elif stream in _sought:
            _sought.remove(stream)
            load_state(stream, {})


def load_state(source: Any, cursor: StateDict) -> None:
    """An empty `cursor` means the start, which `datasets` does not accept since its release 5.3."""
    if cursor or not is_stream(source):
        source.load_state_dict(cursor)
    else:
        source._starting_state_dict = None
