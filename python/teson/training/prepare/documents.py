"""Turns the files of a data set into documents."""

from __future__ import annotations

import dataclasses
import functools
import struct
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from teson.common.problems import InputError, Notes

from . import files
from .forms import Completion, Forms
from .messages import is_message

if TYPE_CHECKING:
    from .chat import ChatFormat

_PLACE = struct.Struct("<Q4xI")  # data::RecordPlace
_UNITS = ("line", "row", "record")


class DocumentReader:
    def __init__(self, options: dict[str, Any]) -> None:
        self._options = options

    @functools.cached_property
    def _chat(self) -> ChatFormat:
        from .chat import ChatFormat, Rules  # text needs no Jinja

        names = {rule.name for rule in dataclasses.fields(Rules)}
        rules = {name: value for name, value in self._options.items() if name in names}
        return ChatFormat(self._options["chat_format"], Rules(**rules))

    def read(
        self, path: str, kind: str, first_line: int, emit: Callable[[bytes], None]
    ) -> dict[str, Any]:
        """Emits the documents from `first_line` on, each behind its place, and returns what was
        found."""
        notes = Notes(refuses_losses=self._options["refuses_losses"])
        forms = Forms(self._options["text_field"], self._options["ignore_fields"], notes)
        unit = "row" if kind in ("parquet", "arrow") else "line"
        result: dict[str, Any] = {}
        count = 0
        try:
            for number, value in self._records(path, kind, forms):
                notes.next_record(f"'{path}' {unit} {number}")
                records = forms.unwrap(value) if number >= first_line else []
                for index, record in enumerate(records, 1):
                    count += 1
                    place = _PLACE.pack(number, _UNITS.index(unit))
                    if record is not value:
                        notes.next_record(f"'{path}' {unit} {number}, record {index}")
                        place = _PLACE.pack(count, _UNITS.index("record"))
                    emit(place + self._document(record, forms, notes))
        except files.RecordError as error:
            raise InputError(f"'{path}' {unit} {error.number}: {error}") from None
        except InputError as error:
            raise InputError(f"{notes.place or repr(path)}: {error}") from None
        if "_chat" in vars(self):
            result["chat_template"] = self._chat.added_template
            result["stop_tokens"] = sorted(self._chat.learned_stops)
        result["has_text_field"] = forms.has_seen_text_field
        result["notes"] = [dataclasses.asdict(note) for note in notes.all()]
        return result

    def _records(self, path: str, kind: str, forms: Forms) -> files.Records:
        size_max = self._options["record_bytes_max"]
        if kind in ("parquet", "arrow"):
            yield from files.table_records(path, size_max, parquet=kind == "parquet")
            return
        with files.open_text(path) as file:
            if kind == "csv":
                yield from files.csv_records(file, size_max, forms.recognises)
            else:
                yield from files.JsonStream(file, size_max).records(is_message)

    def _document(self, record: Any, forms: Forms, notes: Notes) -> bytes:
        files.check_value(record)
        sample = forms.sample_of(record)
        if isinstance(sample, str):
            return sample.encode()
        if isinstance(sample, Completion):
            marked = self._chat.completion(sample, notes)
        else:
            marked = self._chat.conversation(sample, notes)
        if not marked:
            notes.warn("there is no answer of the assistant to learn, so the record is left out")
        return marked
