"""The Llamas of the scripts beside this file, and a callback that prints their losses."""

import torch
import transformers

SHAPES = {
    "tiny": dict(hidden_size=128, num_hidden_layers=2, intermediate_size=256, vocab_size=512),
    "1b": dict(hidden_size=2048, num_hidden_layers=16, intermediate_size=8192, vocab_size=4096),
}


def llama(size="tiny", **options):
    heads = SHAPES[size]["hidden_size"] // 64
    config = transformers.LlamaConfig(
        **SHAPES[size],
        num_attention_heads=max(heads, 4),
        num_key_value_heads=max(heads // 4, 2),
        head_dim=64,
        pad_token_id=0,
        eos_token_id=1,
    )
    transformers.set_seed(0)
    with torch.device("cpu" if size == "tiny" else "cuda"):
        return transformers.AutoModelForCausalLM.from_config(config, **options)


class PrintLoss(transformers.TrainerCallback):
    def on_log(self, _arguments, state, _control, logs, **_):
        if "loss" in logs:
            print("LOSS", state.global_step, logs["loss"], flush=True)
