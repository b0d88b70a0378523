"""A script for `teson launch`: takes a step with each architecture, generates, saves and loads.

Arguments: an output folder, and the architectures. Its results must not depend on the number of
shards.
"""

import hashlib
import json
import pathlib
import sys

sys.path.append(str(pathlib.Path(__file__).parents[2] / "end_to_end"))
sys.path.append(str(pathlib.Path(__file__).parents[2] / "support/hugging_face"))
import tiny_models
from reference import torch

import teson
from teson.launch.step import sharding

# Tiny parameters, too, are sharded as they are built.
sharding.EARLY_BYTES_MIN = 0
folder, job = pathlib.Path(sys.argv[1]), teson.join()
ROWS = [torch.arange(3, 9 + 2 * length)[None] for length in range(3)]


def attempt(function):
    """What transformers cannot do with a tiny model, it must fail to do on shards, too."""
    try:
        return function()
    except Exception as error:
        return f"{type(error).__name__}: {error}"[:200]


def outcome(kind):
    model = attempt(lambda: tiny_models.build(kind))
    if isinstance(model, str):
        return model
    job.keep(model=model.train(), optimizer=(optimizer := torch.optim.SGD(model.parameters())))

    def train(ids):
        loss = model(input_ids=ids, use_cache=False).logits.float().square().mean()
        loss.backward()
        return loss.item()

    def generate(ids):
        return model.eval().generate(ids, max_new_tokens=ids.numel() // 4, do_sample=False).tolist()

    for _ in job.steps([0]):
        losses = job.accumulate(lambda ids: attempt(lambda: train(ids)), ROWS)
        optimizer.step()
    texts = job.map(lambda ids: attempt(lambda: generate(ids)), ROWS[:2])
    model.save_pretrained(folder / kind)
    loaded = attempt(lambda: type(model).from_pretrained(folder / kind).state_dict().values())
    sha = hashlib.sha256()
    for tensor in () if isinstance(loaded, str) else loaded:
        sha.update(tensor.float().numpy().tobytes())
    return losses, texts, loaded if isinstance(loaded, str) else sha.hexdigest()


def note(line):
    with (folder / "found.jsonl").open("a") as file:
        print(json.dumps(line), file=file)


folder.mkdir(exist_ok=True)
for kind in sys.argv[2:]:
    line = kind, outcome(kind)
    job.once(lambda line=line: note(line))
