"""Tokenizes with the `tokenizers` library, for teson/data/library_tokenizer.h."""

from __future__ import annotations

import bisect
import functools
import json
import secrets
import struct
from typing import Any

import tokenizers

from teson.common.problems import InputError, abridged

from .marked_text import LOSS, SPECIAL

_MASKED = 1 << 31  # data::masked_bit


def _load(text: str) -> Any:
    try:
        return tokenizers.Tokenizer.from_str(text)
    except Exception as error:  # the library raises plain Exceptions
        raise InputError(
            f"tokenizers {tokenizers.__version__} cannot read the tokenizer ({abridged(error)}); "
            "download its tokenizer.json again, or upgrade that package"
        ) from None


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
        self._encoder = _load(json.dumps(file))
        self._encoder.encode_special_tokens = True
        for token in added:
            if (found := self._encoder.token_to_id(token["content"])) != token["id"]:
                raise InputError(
                    f"the tokenizer's added token {token['id']} is {found} for the tokenizers "
                    "library; load its tokenizer.json with that library, and save it again"
                )
        self._aliases = {token["content"]: f"x{token['id']}x{secret}" for token in special}
        self._encoder.add_tokens([self._alias_token(token) for token in special])
        self._ids = {
            self._encoder.token_to_id(self._aliases[t["content"]]): t["id"] for t in special
        }

    def encode(self, text: bytes, *, marked: bool) -> bytes:
        """Returns the ids in four bytes each."""
        ids = self._encode_marked(text) if marked else self._run(text.decode(errors="replace")).ids
        return struct.pack(f"<{len(ids)}I", *ids)

    def decode(self, ids: list[int]) -> str:
        return str(self._decoder.decode(ids, skip_special_tokens=False))

    @functools.cached_property
    def _decoder(self) -> Any:
        return _load(self._text)

    def _alias_token(self, token: dict[str, Any]) -> Any:
        alias, normalizer = self._aliases[token["content"]], self._encoder.normalizer
        # After a normalizer that prepends a space, the alias would be found only behind one.
        is_stable = normalizer is None or normalizer.normalize_str(alias) == alias
        strips = {side: token[side] for side in ("lstrip", "rstrip")}
        return tokenizers.AddedToken(alias, normalized=token["normalized"] and is_stable, **strips)

    def _encode_marked(self, marked: bytes) -> list[int]:
        parts = marked[1:].split(SPECIAL)
        parts[1::2] = [self._aliases[name.decode()].encode() for name in parts[1::2]]
        text, edges = "", []
        for piece in b"".join(parts).split(LOSS):
            text += piece.decode(errors="replace")
            edges.append(len(text))
        encoding = self._run(text)
        ids = []
        for id_, (begin, end) in zip(encoding.ids, encoding.offsets):
            switches = bisect.bisect_right(edges, begin, hi=len(edges) - 1)
            learns = switches % 2 == 1 or edges[switches] < end
            ids.append(self._ids.get(id_, id_) | (0 if learns else _MASKED))
        return ids

    def _run(self, text: str) -> Any:
        try:
            return self._encoder.encode(text, add_special_tokens=False)
        except Exception as error:  # as in _load
            raise InputError(
                f"the tokenizer cannot encode the text {text[:40]!r} ({error}); "
                "give it an unknown token, or name another one (data.tokenizer)"
            ) from None
