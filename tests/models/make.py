"""Makes the small models beside this file, and what transformers computes with them (expected.json).

    pip install torch transformers
    python3 tests/models/make.py             # these
    python3 tests/models/make.py FOLDER 16   # 16 times as wide, there
"""

import json
import pathlib
import shutil
import sys

import torch
import transformers

FOLDER = pathlib.Path(sys.argv[1]) if len(sys.argv) > 1 else pathlib.Path(__file__).parent
SCALE = int(sys.argv[2]) if len(sys.argv) > 2 else 1
SIZES = {"vocab_size": 24 * SCALE, "hidden_size": 8 * SCALE, "intermediate_size": 12 * SCALE, "num_hidden_layers": 2,
         "num_attention_heads": 2, "num_key_value_heads": 1, "max_position_embeddings": 64}
STRETCHED = {"rope_type": "llama3", "rope_theta": 10000.0, "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0,
             "original_max_position_embeddings": 16}
MODELS = {
    "llama": (transformers.LlamaConfig(**SIZES, rope_parameters=STRETCHED, rms_norm_eps=1e-5), torch.float32, "3KB"),
    "mistral": (transformers.MistralConfig(**SIZES, sliding_window=32), torch.float32, "1GB"),
    "window": (transformers.MistralConfig(**SIZES, sliding_window=5, pad_token_id=2, tie_word_embeddings=True), torch.float32, "1GB"),
    "qwen2": (transformers.Qwen2Config(**SIZES, tie_word_embeddings=True), torch.bfloat16, "1GB"),
    "qwen3": (transformers.Qwen3Config(**SIZES, head_dim=6 * SCALE), torch.float16, "1GB"),
}


def make(name, config, dtype, file_size):
    torch.manual_seed(len(name))
    model = transformers.AutoModelForCausalLM.from_config(config)
    for parameter in model.parameters():  # norms and biases too, or they would be in no test
        torch.nn.init.normal_(parameter, std=0.4 if parameter.dim() == 1 else 0.4 / SCALE**0.5)
    folder = FOLDER / name
    shutil.rmtree(folder, ignore_errors=True)
    model.to(dtype).save_pretrained(folder, max_shard_size=file_size)
    (folder / "generation_config.json").unlink()

    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, attn_implementation="eager")
    tokens = torch.randint(config.vocab_size, (2, 21))
    if config.pad_token_id is not None:
        tokens[:, 3::7] = config.pad_token_id
    logits = model(tokens[:, :-1]).logits
    loss = torch.nn.functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten(), reduction="sum")
    loss.backward()
    gradients = {name: [parameter.grad.norm().item(), parameter.grad.sum().item()] for name, parameter in model.named_parameters()}
    expected = {"tokens": tokens.tolist(), "loss_sum": loss.item(), "last_logits": logits[:, -1].tolist(), "gradients": gradients}
    (folder / "expected.json").write_text(json.dumps(expected) + "\n")


for name, (config, dtype, file_size) in MODELS.items():
    make(name, config, dtype, file_size)
