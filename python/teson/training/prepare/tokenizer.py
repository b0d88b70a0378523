"""Tokenizes with the `tokenizers` library, for teson/data/library_tokenizer.h."""

from __future__ import annotations

import bisect
import functools
import itertools
import json
import secrets
import struct
from collections.abc import Callable, Sequence
from typing import Any

import tokenizers

from teson.common.problems import InputError, abridged

from .marked_text import LOSS, SPECIAL

_MASKED = 1 << 31  # data::masked_bit
_HAS_OFFSETS = hasattr(tokenizers.Encoding, "offsets")  # Release 1.0 has dropped them.


class _Library:
    """One tokenizer of any release of the library. It encodes names of special tokens as text.

    Since release 1.0, a tokenizer must be compiled, and takes its options with each text.
    """

    def __init__(self, text: str, more_tokens: Sequence[tokenizers.AddedToken] = ()) -> None:
        self._options = {"add_special_tokens": False}
        try:
            loaded = tokenizers.Tokenizer.from_str(text)
            loaded.add_tokens(list(more_tokens))
            if hasattr(loaded, "compile"):
                loaded = loaded.compile()
                self._options["encode_special_tokens"] = True
            else:
                loaded.encode_special_tokens = True
        except Exception as error:  # the library raises plain Exceptions
            raise InputError(
                f"tokenizers {tokenizers.__version__} cannot read the tokenizer "
                f"({abridged(error)}); download its tokenizer.json again, or upgrade that package"
            ) from None
        self._encode = loaded.encode
        self.decode = loaded.decode
        self.token_to_id = loaded.token_to_id
        self.id_to_token: Callable[[int], Any] = loaded.id_to_token

    def encode(self, text: str) -> Any:
        try:
            return self._encode(text, **self._options)
        except Exception as error:  # as in __init__
            raise InputError(
                f"the tokenizer cannot encode the text {text[:40]!r} ({error}); "
                "give it an unknown token, or name another one (data.tokenizer)"
            ) from None


def _keeps(normalizer: dict[str, Any] | None, word: str) -> bool:
    """Whether a normalizer leaves a word as it is. Release 1.0 runs one only in a tokenizer."""
    model = {"type": "WordLevel", "vocab": {"?": 0, word: 1}, "unk_token": "?"}
    file: dict[str, object] = {"version": "1.0", "added_tokens": []}
    file.update(normalizer=normalizer, model=model)
    return bool(_Library(json.dumps(file)).encode(word).ids == [1])


def _alias_token(
    alias: str, token: dict[str, Any], normalizer: dict[str, Any] | None
) -> tokenizers.AddedToken:
    # After a normalizer that prepends a space, the alias would be found only behind one.
    is_normalized = token["normalized"] and _keeps(normalizer, alias)
    strips = {side: token[side] for side in ("lstrip", "rstrip")}
    return tokenizers.AddedToken(alias, normalized=is_normalized, **strips)


def _hide_special_tokens(file: dict[str, Any], secret: str) -> None:
    """Renames them, since a vocabulary that has "</s>" finds it in text too. A BPE's merges need
    the names, and a single character has no other token."""
    model, added = file["model"], file.get("added_tokens") or []
    if "merges" in model:
        return
    hidden = {t["content"] for t in added if t["special"] and len(t["content"]) > 1}

    def rename(name: Any) -> Any:
        return secret + name if name in hidden else name

    for token in added:
        token["content"] = rename(token["content"])
    if isinstance(model["vocab"], dict):
        model["vocab"] = {rename(name): id_ for name, id_ in model["vocab"].items()}
        model["unk_token"] = rename(model.get("unk_token"))
    else:
        model["vocab"] = [[rename(name), *score] for name, *score in model["vocab"]]


class LibraryTokenizer:
    """Names of special tokens stay text. A marked one is written as a random alias that no text
    has, so that the library sees a conversation whole, as it does in `apply_chat_template`."""

    def __init__(self, text: str) -> None:
        self._text = text
        file = json.loads(text)
        file.update(truncation=None, padding=None, post_processor=None)
        file["model"].pop("dropout", None)
        added = file.get("added_tokens") or []
        special = [dict(token) for token in added if token["special"]]
        secret = secrets.token_hex(10)
        _hide_special_tokens(file, secret)
        self._aliases = {token["content"]: f"x{token['id']}x{secret}" for token in special}
        normalizer = file.get("normalizer")
        aliases = [_alias_token(self._aliases[t["content"]], t, normalizer) for t in special]
        self._encoder = _Library(json.dumps(file), aliases)
        for token in added:
            if (found := self._encoder.token_to_id(token["content"])) != token["id"]:
                raise InputError(
                    f"the tokenizer's added token {token['id']} is {found} for the tokenizers "
                    "library; load its tokenizer.json with that library, and save it again"
                )
        self._ids = {
            self._encoder.token_to_id(self._aliases[t["content"]]): t["id"] for t in special
        }
        model = file["model"]
        self._word_prefix = model.get("continuing_subword_prefix") or ""
        self._word_suffix = model.get("end_of_word_suffix") or ""
        self._unknown = model.get("unk_id", self._encoder.token_to_id(model.get("unk_token") or ""))

    def encode(self, text: bytes, *, marked: bool) -> bytes:
        """Returns the ids in four bytes each."""
        if marked:
            ids = self._encode_marked(text)
        else:
            ids = self._encoder.encode(text.decode(errors="replace")).ids
        return struct.pack(f"<{len(ids)}I", *ids)

    def decode(self, ids: list[int]) -> str:
        return str(self._decoder.decode(ids, skip_special_tokens=False))

    @functools.cached_property
    def _decoder(self) -> _Library:
        return _Library(self._text)

    def _encode_marked(self, marked: bytes) -> list[int]:
        parts = marked[1:].split(SPECIAL)
        parts[1::2] = [self._aliases[name.decode()].encode() for name in parts[1::2]]
        text, edges = "", []
        for piece in b"".join(parts).split(LOSS):
            text += piece.decode(errors="replace")
            edges.append(len(text))
        encoding = self._encoder.encode(text)
        if _HAS_OFFSETS:
            spans = encoding.offsets
        else:
            spans = [(2 * number, 2 * number + 2) for number in range(len(encoding))]
            edges = [*self._among_tokens(edges[:-1], text, encoding.ids), 2 * len(encoding)]
        ids = []
        for id_, (begin, end) in zip(encoding.ids, spans):
            switches = bisect.bisect_right(edges, begin, hi=len(edges) - 1)
            learns = switches % 2 == 1 or edges[switches] < end
            ids.append(self._ids.get(id_, id_) | (0 if learns else _MASKED))
        return ids

    def _among_tokens(self, edges: list[int], text: str, ids: list[int]) -> list[int]:
        """Converts positions in `text`: 2n is before token n of `ids`, and 2n + 1 is inside it.

        The text before an edge is encoded alone. Its tokens may be cut differently, but spell the
        same. That text begins at the last special token, so that a long chat takes linear time.
        """
        starts = [(0, 0)]  # in the text and among the tokens
        searched = 0
        for number, id_ in enumerate(ids):
            if id_ in self._ids:
                alias = self._encoder.id_to_token(id_)
                searched = text.index(alias, searched) + len(alias)
                starts.append((searched - len(alias), number))
        places = []
        for edge in edges:
            start, number = starts[bisect.bisect_right(starts, (edge, len(ids))) - 1]
            before = self._encoder.encode(text[start:edge]).ids
            head = "".join(map(self._spelling, before))
            matched = 0
            while number < len(ids) and head.startswith(self._spelling(ids[number]), matched):
                matched += len(self._spelling(ids[number]))
                number += 1
            if matched < len(head):
                places.append(2 * number + 1)
            elif before[-1:] == [self._unknown] and self._absorbs(text[start : edge + 1], before):
                places.append(2 * number - 1)
            else:
                places.append(2 * number)
        return list(itertools.accumulate(places, max))

    def _absorbs(self, text: str, ids: list[int]) -> bool:
        """Whether the last character only lengthens the unknown token with which `ids` ends."""
        return not text[-1].isspace() and self._encoder.encode(text).ids == ids

    def _spelling(self, id_: int) -> str:
        token: str = self._encoder.id_to_token(id_)
        return token.removeprefix(self._word_prefix).removesuffix(self._word_suffix)
