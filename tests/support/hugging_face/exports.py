"""Trains a model that transformers builds, and checks what it exports with transformers alone."""

import json
import random

import reference
from preparing import job, need, teson, write_lines
from reference import torch, transformers

LENGTH = 32
TRAINING = {
    "train.steps": 3,
    "train.evaluate_batches": 1000,
    "batch.sequence_length": LENGTH,
    "optimizer.learning_rate": 1e-2,
    "optimizer.warmup_steps": 0,
    "cluster.heartbeat_ms": 1000,
    "cluster.grace_seconds": 60,
}


def save_tiny(folder, kind, dtype=torch.float32, **fields):
    """A model with random weights, a small tokenizer and a chat template."""
    template = reference.unmarked(reference.marked_template("llama3"))
    tokenizer = reference.save_tokenizer(folder, "llama3", template)
    config = transformers.AutoConfig.for_model(
        kind,
        **{
            "vocab_size": len(tokenizer),
            "hidden_size": 32,
            "num_hidden_layers": 2,
            "num_attention_heads": 4,
            "max_position_embeddings": 256,
            "initializer_range": 0.15,
            "bos_token_id": tokenizer.bos_token_id,
            "eos_token_id": tokenizer.eos_token_id,
            "pad_token_id": None,
            **fields,
        },
    )
    torch.manual_seed(0)
    transformers.AutoModelForCausalLM.from_config(config).to(dtype).save_pretrained(folder)
    return tokenizer


def text_data(case, tokenizer, texts=None):
    """The settings of a text corpus, and the (ids, labels) of its validation windows."""
    draw = random.Random(0)
    texts = texts or [" ".join(draw.choices(reference.WORDS, k=80)) for _ in range(9)]
    settings = {
        "data.corpus": write_lines(case.folder / "train.jsonl", [{"text": t} for t in texts[1:]]),
        "data.validation": write_lines(case.folder / "valid.jsonl", [{"text": texts[0]}]),
    }
    end = tokenizer.get_vocab().get("<|end_of_text|>", tokenizer.eos_token_id)
    ids = [*tokenizer(texts[0])["input_ids"], end]
    windows = [ids[first : first + LENGTH + 1] for first in range(0, len(ids) - LENGTH, LENGTH)]
    return settings, [(window, window) for window in windows]


def chat_data(case, tokenizer):
    """The same for conversations, of which only the answers count."""
    draw = random.Random(0)
    records = [reference.draw_conversation(draw) for _ in range(26)]
    settings = {
        "data.corpus": write_lines(case.folder / "train.jsonl", records[6:]),
        "data.validation": write_lines(case.folder / "valid.jsonl", records[:6]),
        "batch.sequence_length": 256,
    }
    template = reference.marked_template("llama3")
    return settings, [reference.tokenize(tokenizer, record, template) for record in records[:6]]


def train(case, settings, *words, name="run", **options):
    path = job(case, {**TRAINING, **settings}, f"{name}.toml")
    done = teson(case, "train", path, "--run-dir", name, *words, **options)
    print(*[line for line in done.stderr.splitlines() if line.startswith("route:")], flush=True)
    return done


def summary(case, name="run"):
    return json.loads((case.folder / name / "summary.json").read_text())


def load(folder):
    if (folder / "adapter_config.json").exists():
        return need("peft").AutoPeftModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    model, report = transformers.AutoModelForCausalLM.from_pretrained(
        folder, dtype=torch.float32, output_loading_info=True
    )
    assert not any(report.values()), report
    return model


@torch.no_grad()
def mean_loss(model, samples):
    """Each sample runs alone."""
    total = count = 0
    for ids, labels in samples:
        logits = model(torch.tensor([ids[:-1]])).logits[0]
        targets = torch.tensor(labels[1:])
        total += torch.nn.functional.cross_entropy(logits, targets, reduction="sum").item()
        count += int((targets >= 0).sum())
    return total / count


def assert_export_has_our_loss(case, samples, before, *flags, name="run"):
    """Returns the exported model. `before` is the base model's loss, which would not pass."""
    folder = case.folder / "-".join((name, "export", *flags))
    teson(case, "export", name, folder, *flags)
    model = load(folder)
    ours, theirs = summary(case, name)["val_loss"], mean_loss(model, samples)
    print(f"{folder.name}: loss {before:.6f} before, {ours:.6f} ours, {theirs:.6f} theirs")
    assert abs(ours - theirs) < 1e-4 and abs(ours - before) > 1e-2, (before, ours, theirs)
    return model, folder


def assert_same_greedy_text(case, model, folder, *, chat, name="run"):
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    prompt = "the lamp is"
    if chat:
        turn = [{"role": "user", "content": prompt}]
        ids = tokenizer.apply_chat_template(turn, add_generation_prompt=True)["input_ids"]
    else:
        ids = tokenizer(prompt)["input_ids"]
    stops = json.loads((folder / "generation_config.json").read_text())["eos_token_id"]
    stops = stops if isinstance(stops, list) else [stops]
    answer = []
    while len(answer) < 8:
        token = int(model(torch.tensor([ids + answer])).logits[0, -1].argmax())
        if token in stops:
            break
        answer.append(token)
    flags = ["--chat" if chat else "--prompt", prompt, "--tokens", 8, "--temperature", 0]
    said = teson(case, "generate", name, *flags).stdout
    expected = ("" if chat else prompt) + tokenizer.decode(answer)
    # Control characters are shown as pictures.
    assert _plain(said) == _plain(expected) and answer, (said, expected)


def _plain(text):
    return "".join(letter for letter in text if " " <= letter <= "~")
