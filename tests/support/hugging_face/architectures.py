"""One step of fine-tuning on conversations, beside transformers on each conversation alone."""

import inspect
import json
import random
import re
import types

import tiny_models
from preparing import documents, job, need, teson, turns, write_lines
from reference import torch, transformers

load_file = need("safetensors.torch").load_file
RATE = 0.05
SETTINGS = {
    "train.init_from": "base",
    "train.steps": 1,
    "data.corpus": "chats.jsonl",
    "batch.sequences": 2,
    "batch.sequence_length": 127,
    "optimizer.method": "sgd",
    "optimizer.beta1": 0,
    "optimizer.clip_norm": 0,
    "optimizer.weight_decay": 0,
    "optimizer.learning_rate": RATE,
    "optimizer.min_ratio": 1,
    "cluster.heartbeat_ms": 1000,
    "cluster.grace_seconds": 60,
}


def save(case, model, tokenizer=None):
    """Writes a base model and conversations. Returns the ids and labels of those."""
    tokenizer = tokenizer or tiny_models.tokenizer()
    model.save_pretrained(case.folder / "base")
    tokenizer.save_pretrained(case.folder / "base")
    draw = random.Random(0)
    pairs = [(draw.randrange(10**digits), draw.randrange(1000)) for digits in range(1, 7)]
    chats = [turns(f"{a}+{b}?", f"It is {a + b}.") for a, b in pairs]
    write_lines(case.folder / "chats.jsonl", [{"messages": chat} for chat in chats])
    return [tokenized(tokenizer, chat) for chat in chats]


def tokenized(tokenizer, chat):
    ids = tokenizer.apply_chat_template(chat, return_dict=False)[:-1]
    prompt = tokenizer.apply_chat_template(chat[:1], add_generation_prompt=True, return_dict=False)
    return ids, [-100] * len(prompt) + ids[len(prompt) :]


def loss_alone(model, samples):
    total = count = 0
    for ids, labels in samples:
        inputs = {"input_ids": torch.tensor([ids])}
        if "mm_token_type_ids" in inspect.signature(model.forward).parameters:
            inputs["mm_token_type_ids"] = torch.zeros_like(inputs["input_ids"])  # all is text
        logits = model(**inputs, use_cache=False).logits
        assert logits.shape[:2] == (1, len(ids)), f"logits of shape {list(logits.shape)}"
        targets = torch.tensor(labels[1:])
        total += torch.nn.functional.cross_entropy(logits[0, :-1], targets, reduction="sum")
        count += int((targets >= 0).sum())
    return total / count


def train(case, settings=None, status=0):
    path = job(case, {**SETTINGS, **(settings or {})})
    return teson(case, "train", path, "--run-dir", "run", status=status)


def first_step(case, samples):
    """The step's record, and which of the samples it had."""
    record = json.loads((case.folder / "run/metrics.jsonl").read_text().splitlines()[0])
    shown = teson(case, "prepare", "run/config.toml", "--show", 2, "--json").stdout
    rows = documents(map(json.loads, shown.splitlines()))
    had = [one for one in samples if any(ids[: len(one[0])] == one[0] for ids, _ in rows)]
    assert len(had) == len(rows) >= 2
    return record, had


def export(case, *flags, name="out"):
    """The exported model, loaded by the class that the command names."""
    said = teson(case, "export", "run", name, *flags).stdout
    loader = getattr(transformers, re.search(r"(\w+)\.from_pretrained loads it", said)[1])
    model, report = loader.from_pretrained(case.folder / name, output_loading_info=True)
    assert not report["missing_keys"] and not report["mismatched_keys"], report
    return model


def assert_step_is_that_of_transformers(case, model, samples):
    """Compares loss, gradient norm and export of the run. `model` takes the same step."""
    record, samples = first_step(case, samples)
    loss = loss_alone(model.train(), samples)
    loss.backward()
    trained = [parameter for parameter in model.parameters() if parameter.grad is not None]
    norm = torch.nn.utils.get_total_norm([parameter.grad for parameter in trained])
    assert abs(record["loss"] - loss) < 1e-5 * loss, f"loss {record['loss']}, not {loss}"
    assert abs(record["gradient_norm"] - norm) < 1e-4 * norm, (
        f"norm {record['gradient_norm']}, not {norm}"
    )

    with torch.no_grad():
        for parameter in trained:
            parameter -= RATE * parameter.grad
        # Loading changes some models: Youtu's sets the padding token's row to 0.
        model.save_pretrained(case.folder / "expected")
        # EXAONE is saved with its own tensor names, but with Llama's model_type.
        model = type(model).from_pretrained(case.folder / "expected", config=model.config)
        exported = export(case)
        assert type(exported) is type(model), f"the export is a {type(exported).__name__}"
        torch.testing.assert_close(
            exported.state_dict(),
            model.state_dict(),
            rtol=1e-5,
            atol=1e-5 * RATE * norm.item() + 1e-6,
        )
        torch.testing.assert_close(
            loss_alone(exported, samples), loss_alone(model.eval(), samples), rtol=1e-4, atol=0
        )
    return exported


def stored(folder):
    tensors = load_file(folder / "model.safetensors")
    return {name: (tensor.shape, tensor.dtype) for name, tensor in tensors.items()}


def case_in(case, name):
    (case.folder / name).mkdir()
    return types.SimpleNamespace(folder=case.folder / name)


def outcome(case, kind):
    """What the manual's page says of an architecture. Raises if Tesón differs from transformers."""
    try:
        model = tiny_models.build(kind)
        samples = save(case, model)
        model = type(model).from_pretrained(case.folder / "base")
    except Exception as error:
        return {"result": "not built", "cause": f"{type(error).__name__}: {error}".strip()}
    try:
        runs_on_text = not model.config.is_encoder_decoder and bool(loss_alone(model, samples[:1]))
    except Exception:
        runs_on_text = False
    done = train(case, status=None)
    if done.returncode == 2 and not list(case.folder.glob("run/logs/*")):
        cause = done.stderr.splitlines()[-1].replace(f"{case.folder}/", "")
        return {"result": "refused" if runs_on_text else "no text model", "cause": cause}
    assert done.returncode == 0, done.stderr
    assert_step_is_that_of_transformers(case, model, samples)
    assert stored(case.folder / "out") == stored(case.folder / "base"), "other tensors are stored"
    route = re.search(r"^route: +(\w+), because (.*)", done.stderr, re.MULTILINE)
    route, cause = route.groups() if route else ("built-in", "")
    packed = "sequence of its own" not in done.stderr
    return {"result": "right", "route": route, "cause": cause, "packed": packed}
