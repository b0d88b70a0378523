"""Models whose RoPE frequencies depend on the batch's length, which is 16 tokens originally.

`python rope_models.py` writes NAME.txt: for each step, the loss of a model that is built anew.
"""

import pathlib

import torch
import transformers

LENGTHS = (8, 40, 24, 8, 40, 16)


def build(kind, positions, rope, **fields):
    sizes = {"vocab_size": 64, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1}
    config = transformers.AutoConfig.for_model(
        kind,
        **sizes,
        **dict.fromkeys(["pad_token_id", "bos_token_id", "eos_token_id"], 0),
        num_attention_heads=2,
        initializer_range=0.5,
        max_position_embeddings=positions,
        rope_parameters={"rope_theta": 100.0, **rope},
        **fields,
    )
    return transformers.AutoModelForCausalLM.from_config(config)


def longrope():
    original = {"original_max_position_embeddings": 16}
    factors = {"short_factor": [1.0, 1.0, 1.1, 1.2], "long_factor": [1.0, 4.0, 16.0, 32.0]}
    return build("phi3", 64, {"rope_type": "longrope", **factors, **original}, **original)


def dynamic():
    return build("llama", 16, {"rope_type": "dynamic", "factor": 4.0})


def batch(step, lane, microbatch):
    tokens = torch.randint(64, (2, LENGTHS[step]), generator=torch.Generator().manual_seed(step))
    return {"input_ids": tokens, "labels": tokens}


if __name__ == "__main__":
    for make in (longrope, dynamic):
        losses = []
        for step in range(len(LENGTHS)):
            torch.manual_seed(1)
            losses.append(str(make()(**batch(step, 0, 0)).loss.item()))
        pathlib.Path(f"{make.__name__}.txt").write_text(" ".join(losses))
