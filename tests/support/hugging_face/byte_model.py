"""A tokenizer with one token per byte, and what `teson prepare` makes of records with it."""

from __future__ import annotations

import itertools
import json
from typing import Any

from preparing import documents, need, prepare, write_lines

tokenizers = need("tokenizers")

PLAIN = "{% for m in messages %}{{ m.role + ': ' + m.content + eos_token }}{% endfor %}"


def save(case: Any, template: str | None, stops: list[str], others: list[str]) -> None:
    """Into model/. `stops` are the model's EOS tokens, and `others` further special ones."""
    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    core = tokenizers.Tokenizer(tokenizers.models.BPE({c: i for i, c in enumerate(alphabet)}, []))
    core.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    core.decoder = tokenizers.decoders.ByteLevel()
    core.add_special_tokens([*stops, *others])
    folder = case.folder / "model"
    folder.mkdir(exist_ok=True)
    core.save(str(folder / "tokenizer.json"))
    settings = {"eos_token": stops[0], **({"chat_template": template} if template else {})}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    generation = {"eos_token_id": list(map(core.token_to_id, stops))}
    (folder / "generation_config.json").write_text(json.dumps(generation))


def masked(case: Any, records: list[Any], **data: Any) -> tuple[set[str], str]:
    """The documents with their targets in ⟦⟧, and what was said. `data` holds keys of [data]."""
    settings = {f"data.{key}": value for key, value in {"tokenizer": "model", **data}.items()}
    return masked_with(case, records, settings)


def masked_with(case: Any, records: list[Any], settings: dict[str, Any]) -> tuple[set[str], str]:
    rows, said = prepare(case, write_lines(case.folder / "chat.jsonl", records), settings)
    core = tokenizers.Tokenizer.from_file(str(case.folder / "model/tokenizer.json"))

    def show(ids: list[int], labels: list[int]) -> str:
        runs = itertools.groupby(zip(ids, labels), key=lambda pair: pair[1] >= 0)
        texts = [(on, core.decode([i for i, _ in run], False)) for on, run in runs]
        return "".join(f"⟦{text}⟧" if on else text for on, text in texts)

    return {show(*document) for document in documents(rows)}, said


def manifest(case: Any, folder: str = "runs/run/data") -> Any:
    return json.loads((case.folder / folder / "corpus.json").read_text())
