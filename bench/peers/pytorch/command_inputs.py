"""Writes the models and the data of feature_commands.py into the working folder."""

# mypy: allow-untyped-calls
from __future__ import annotations

import json
import pathlib
import shutil
from typing import Any

import numpy
import pyarrow
import pyarrow.parquet
import tokenizers
import transformers

WORDS, VOCABULARY, WIDTH = 50_000, 4096, 384
CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
random = numpy.random.default_rng(1)
letters = list("etaoinshrdlucmfwypvbgk")
words = numpy.array(["".join(random.choice(letters, 2 + i % 9)) for i in range(WORDS)])


def text(length: int) -> str:
    """The words follow Zipf's law."""
    return " ".join(words[(WORDS ** random.random(length)).astype(int) - 1])


def write_data(scale: int) -> None:
    documents = pyarrow.table({"text": [text(90) for _ in range(5000 * scale)]})
    pyarrow.parquet.write_table(documents, f"text-{scale}.parquet")
    with open(f"chat-{scale}.jsonl", "w") as file:
        for number in range(2000 * scale):
            roles = ["user", "assistant"] * (1 + number % 3)
            messages = [{"role": role, "content": text(30)} for role in roles]
            print(json.dumps({"messages": messages}), file=file)


def learn_tokenizer(corpus: str) -> Any:
    learned: Any = tokenizers.ByteLevelBPETokenizer()
    special = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
    learned.train(corpus, VOCABULARY, special_tokens=special, show_progress=False)
    return transformers.TokenizersBackend(
        tokenizer_object=tokenizers.Tokenizer.from_str(learned.to_str()),
        eos_token=special[0],
        chat_template=CHATML,
    )


def write_models(scale: int, tokenizer: Any) -> None:
    shape = {"hidden_size": WIDTH, "num_attention_heads": 6, "num_hidden_layers": scale}
    shape |= {"vocab_size": VOCABULARY, "bos_token_id": 0, "eos_token_id": 0}
    for kind, more in {"gpt2": {}, "llama": {"intermediate_size": 1024}}.items():
        transformers.set_seed(1)
        config = transformers.AutoConfig.for_model(kind, **shape, **more)
        transformers.AutoModelForCausalLM.from_config(config).save_pretrained(f"{kind}-{scale}")
        tokenizer.save_pretrained(f"{kind}-{scale}")


def put_into_hub_cache(kind: str) -> None:
    """The larger model is then also known by the name bench/KIND."""
    repository, commit = pathlib.Path(f"hub/models--bench--{kind}"), 40 * "0"
    shutil.copytree(f"{kind}-10", repository / "snapshots" / commit)
    (repository / "refs").mkdir()
    (repository / "refs/main").write_text(commit)


if __name__ == "__main__":
    pathlib.Path("corpus.txt").write_text("\n".join(text(90) for _ in range(500)))
    tokenizer = learn_tokenizer("corpus.txt")
    for scale in (1, 10):
        write_data(scale)
        write_models(scale, tokenizer)
    for kind in ("gpt2", "llama"):
        put_into_hub_cache(kind)
