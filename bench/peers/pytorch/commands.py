"""What a user would write in place of Tesón's commands, for feature_commands.py.

`commands.py FUNCTION ARGUMENT…` calls one function, which imports only what it needs.
"""

# mypy: allow-untyped-calls
from __future__ import annotations

import json
import os
import pathlib
import sys
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import torch


def generate(base: str, prompt: str, tokens: str) -> None:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer: Any = AutoTokenizer.from_pretrained(base)
    model: Any = AutoModelForCausalLM.from_pretrained(base)
    inputs = tokenizer(prompt, return_tensors="pt")
    sampling = {"do_sample": True, "temperature": 0.8, "top_p": 0.95, "top_k": 0}
    ids = model.generate(
        **inputs, min_new_tokens=int(tokens), max_new_tokens=int(tokens), **sampling
    )
    print(tokenizer.decode(ids[0]))


def export(base: str, run: str, folder: str) -> None:
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model: Any = AutoModelForCausalLM.from_pretrained(base)
    model.load_state_dict(torch.load(f"{run}/checkpoint.pt", mmap=True)["model"], assign=True)
    model.save_pretrained(folder)
    AutoTokenizer.from_pretrained(base).save_pretrained(folder)


def prepare(base: str, file: str, cache: str) -> None:
    """It computes no loss mask for conversations, and checks nothing."""
    import datasets
    from transformers import AutoTokenizer

    tokenizer: Any = AutoTokenizer.from_pretrained(base)

    def tokenize(batch: dict[str, Any]) -> Any:
        if "text" in batch:
            return tokenizer(batch["text"], return_attention_mask=False)
        return {"input_ids": tokenizer.apply_chat_template(batch["messages"], return_dict=False)}

    load = datasets.Dataset.from_json if file.endswith(".jsonl") else datasets.Dataset.from_parquet
    records = load(file, cache_dir=cache)
    records.map(tokenize, batched=True, remove_columns=records.column_names)


def train(base: str, run: str, steps: str) -> None:
    """Runs under torchrun."""
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    torch.distributed.init_process_group("gloo")
    tokenizer: Any = AutoTokenizer.from_pretrained(base)
    ids = torch.tensor(tokenizer(pathlib.Path("corpus.txt").read_text()).input_ids)
    batches = ids.unfold(0, 256, 256).reshape(-1, 2, 128)
    model: Any = AutoModelForCausalLM.from_pretrained(base).train()
    replica = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)

    def loss(step: int) -> Any:
        batch = batches[2 * step + torch.distributed.get_rank()]
        return replica(batch, labels=batch, use_cache=False).loss

    loop(model, loss, pathlib.Path(run), int(steps))
    torch.distributed.destroy_process_group()


def loop(model: torch.nn.Module, loss: Callable[[int], Any], run: pathlib.Path, steps: int) -> None:
    """Resumes if it can, writes the times of its steps as Tesón does, and saves at its end."""
    import torch

    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    checkpoint, first, lines = run / "checkpoint.pt", 0, []
    if checkpoint.exists():
        state = torch.load(checkpoint)
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        first = state["step"]
    for step in range(first, steps):
        began = time.monotonic()
        loss(step).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        lines.append(json.dumps({"seconds": time.monotonic() - began}) + "\n")
    if os.environ.get("RANK", "0") == "0":
        run.mkdir(exist_ok=True)
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": steps}
        torch.save(state, checkpoint)
        (run / "metrics.jsonl").write_text("".join(lines))


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
