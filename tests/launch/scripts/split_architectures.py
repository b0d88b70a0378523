"""Takes a step with each of some architectures of transformers, for the splits of `teson launch`.

Arguments: an output file, and the architectures. The file gets each one's weights, or its error.
"""

import pathlib
import sys

sys.path.append(str(pathlib.Path(__file__).parents[2] / "end_to_end"))
sys.path.append(str(pathlib.Path(__file__).parents[2] / "support/hugging_face"))
import tiny_models
from reference import torch, transformers

import teson

job = teson.join()
ROWS = [torch.arange(3, 3 + 2 * length).view(2, length) for length in (31, 8)]


def build(kind):
    """Two workers need two key/value heads."""
    fields = transformers.CONFIG_MAPPING[kind]().to_dict()
    prefix = "text_config." if "text_config" in fields else ""
    has_heads = "num_key_value_heads" in (fields.get("text_config") or fields)
    return tiny_models.build(kind, **{f"{prefix}num_key_value_heads": 2} if has_heads else {})


def outcome(kind):
    try:
        model = build(kind)
    except Exception as error:
        return f"cannot be built: {error}"
    block = transformers.modeling_layers.GradientCheckpointingLayer
    if not any(isinstance(each, block) for each in model.modules()):
        return "has no blocks"  # That refusal would end the job.
    job.keep(model=model.train(), optimizer=(optimizer := torch.optim.SGD(model.parameters(), 0.1)))

    def train(ids):
        try:
            model(input_ids=ids, labels=ids, use_cache=False).loss.backward()
        except Exception as error:
            return f"{type(error).__name__}: {error}"

    for _ in job.steps([0]):
        errors = job.accumulate(train, ROWS)
        optimizer.step()
    return errors[0] or errors[1] or dict(model.state_dict())


results = {kind: outcome(kind) for kind in sys.argv[2:]}
job.once(lambda: torch.save(results, sys.argv[1]))
