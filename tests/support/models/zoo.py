"""Small models of many architectures, unchanged, for the compiler's route.

`model.module = "zoo.py:NAME"` builds one. Each is called as `module(inputs, targets)`, or is a
causal language model of transformers.
"""

import functools
import os

import torch
import torch.nn.functional as F
from torch import nn

VOCABULARY = 512
DECODER = {
    "vocab_size": VOCABULARY,
    "hidden_size": 96,
    "intermediate_size": 256,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 24,
}
ENCODER = {
    "hidden_size": 96,
    "intermediate_size": 256,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
}


def causal(kind, **config):
    import transformers

    transformers.logging.set_verbosity_error()
    tokens = {"bos_token_id": 1, "eos_token_id": 2, "pad_token_id": None}
    config = transformers.AutoConfig.for_model(kind, **{**tokens, **config})
    return transformers.AutoModelForCausalLM.from_config(config)


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.norm, self.qkv = nn.LayerNorm(width), nn.Linear(width, 3 * width)
        self.out = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width),
            nn.Linear(width, 4 * width),
            nn.GELU(),
            nn.Linear(4 * width, width),
            nn.Dropout(0.1),
        )

    def forward(self, x):
        parts = self.qkv(self.norm(x)).chunk(3, 2)
        q, k, v = (part.unflatten(2, (4, -1)).transpose(1, 2) for part in parts)
        mixed = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(mixed.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class NanoGpt(nn.Module):
    def __init__(self, width=96):
        super().__init__()
        self.tokens, self.positions = nn.Embedding(VOCABULARY, width), nn.Embedding(64, width)
        self.blocks, self.norm = nn.Sequential(Block(width), Block(width)), nn.LayerNorm(width)
        self.head = nn.Linear(width, VOCABULARY, bias=False)
        self.tokens.weight = self.head.weight

    def logits(self, inputs):
        x = self.tokens(inputs) + self.positions(torch.arange(inputs.size(1), device=inputs.device))
        return self.head(self.norm(self.blocks(x)))

    def forward(self, inputs, targets):
        return F.cross_entropy(self.logits(inputs).flatten(0, 1), targets.flatten())


class WithoutDropout(NanoGpt):
    def __init__(self):
        super().__init__()
        for block in self.blocks:
            block.mlp[-1].p = 0


class Changeable(NanoGpt):
    def logits(self, inputs):
        logits = super().logits(inputs)
        return -logits if "ZOO_BRANCHES" in os.environ and logits.sum() > 0 else logits


class Labelled(nn.Module):
    def __init__(self, model):
        super().__init__()
        self.model = model

    def forward(self, inputs, targets):
        return self.model(input_ids=inputs, labels=targets.contiguous()).loss


class Pictures(Labelled):
    def forward(self, inputs, targets):
        pixels = (inputs / VOCABULARY).view(-1, 1, 4, inputs.size(1) // 4)
        return self.model(pixel_values=pixels, labels=targets[:, -1]).loss


def lora():
    import peft

    config = peft.LoraConfig(r=8, target_modules=["q_proj", "v_proj"], init_lora_weights=False)
    return peft.get_peft_model(llama(), config)


def t5():
    import transformers

    sizes = {"d_model": 96, "d_kv": 24, "d_ff": 256, "num_layers": 2, "num_heads": 4}
    config = transformers.T5Config(vocab_size=VOCABULARY, decoder_start_token_id=0, **sizes)
    return Labelled(transformers.T5ForConditionalGeneration(config))


def bert():
    import transformers

    config = transformers.BertConfig(vocab_size=VOCABULARY, **ENCODER)
    return Labelled(transformers.BertForMaskedLM(config))


def vit():
    import transformers

    picture = {"image_size": (4, 8), "patch_size": 1, "num_channels": 1}
    config = transformers.ViTConfig(num_labels=VOCABULARY, **picture, **ENCODER)
    return Pictures(transformers.ViTForImageClassification(config))


class Convolutional(nn.Module):
    """Batch norm, a frozen layer, an unused one, an fp32 buffer, and in-place operators."""

    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(VOCABULARY, 16).requires_grad_(False)
        self.body = nn.Sequential(
            nn.Conv1d(16, 24, 3, padding=1), nn.BatchNorm1d(24), nn.ReLU(inplace=True)
        )
        self.register_buffer("offsets", torch.linspace(-1, 1, 24))
        self.norm = nn.LayerNorm(24)
        self.unused, self.head = nn.Linear(4, 4), nn.Linear(24, VOCABULARY)

    def forward(self, inputs, targets):
        x = self.body(self.embed(inputs).transpose(1, 2)).transpose(1, 2).clone()
        x[:, 0] *= 2
        with torch.no_grad():
            scale = x.float().abs().mean().to(x.dtype)
        return F.cross_entropy(
            self.head(self.norm(x / scale) + self.offsets).flatten(0, 1), targets.flatten()
        )


def pair(step, lane, microbatch):
    """It leaves the generator in a known state, so that a reference draws the same dropout."""
    torch.manual_seed(1000 * step + 10 * lane + microbatch)
    tokens = torch.randint(VOCABULARY, (2, 33))
    targets = tokens[:, 1:].clone()
    targets[0, : 3 * lane] = -100
    return tokens[:, :-1], targets


def held_out(index):
    return pair(99, 0, index)


def small_pair(step, lane, microbatch):
    return tuple(tokens.remainder(96) for tokens in pair(step, lane, microbatch))


def shrinks(step, lane, microbatch):
    return tuple(tokens[:, : 16 if step == 20 else 32] for tokens in pair(step, lane, microbatch))


def keywords(step, lane, microbatch):
    inputs, labels = pair(step, lane, microbatch)
    return {"input_ids": inputs, "labels": labels}


nanogpt = NanoGpt
llama = functools.partial(causal, "llama", **DECODER)
ungrouped_llama = functools.partial(llama, num_key_value_heads=4)
large_llama = functools.partial(
    causal,
    "llama",
    vocab_size=VOCABULARY,
    hidden_size=1024,
    intermediate_size=2816,
    num_hidden_layers=16,
    num_attention_heads=16,
)
qwen3 = functools.partial(causal, "qwen3", **DECODER)
gpt2 = functools.partial(causal, "gpt2", vocab_size=VOCABULARY, n_embd=96, n_layer=2, n_head=4)
gemma3 = functools.partial(
    causal,
    "gemma3_text",
    sliding_window=16,
    layer_types=["sliding_attention", "full_attention"],
    **DECODER,
)
mixtral = functools.partial(causal, "mixtral", num_local_experts=4, **DECODER)
mamba = functools.partial(
    causal, "mamba", vocab_size=VOCABULARY, hidden_size=96, num_hidden_layers=2
)

SMALL = {**DECODER, "max_position_embeddings": 64}
WITHOUT_GROUPS = {**ENCODER, "vocab_size": VOCABULARY}
OTHERS = {
    "bloom": {"vocab_size": VOCABULARY, "hidden_size": 96, "n_layer": 2, "n_head": 4},
    "cohere": SMALL,
    "deepseek_v3": {
        **WITHOUT_GROUPS,
        "num_key_value_heads": 4,
        "first_k_dense_replace": 1,
        "moe_intermediate_size": 32,
        "n_routed_experts": 8,
        "num_experts_per_tok": 2,
        "n_group": 2,
        "topk_group": 1,
        "kv_lora_rank": 16,
        "q_lora_rank": 32,
    },
    "falcon": WITHOUT_GROUPS,
    "gemma2": {**SMALL, "sliding_window": 8},
    "gpt_neox": WITHOUT_GROUPS,
    "gptj": {"vocab_size": VOCABULARY, "n_embd": 96, "n_layer": 2, "n_head": 4, "rotary_dim": 8},
    "granite": {**SMALL, "attention_multiplier": 0.3, "logits_scaling": 2.0},
    "mistral": {**SMALL, "sliding_window": 8},
    "olmo2": SMALL,
    "opt": {**WITHOUT_GROUPS, "ffn_dim": 256, "word_embed_proj_dim": 96},
    "phi": WITHOUT_GROUPS,
    "phi3": SMALL,
    "qwen3_moe": {**SMALL, "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32},
    "starcoder2": SMALL,
}


def __getattr__(name):
    if name not in OTHERS:
        raise AttributeError(name)
    return functools.partial(causal, name, **OTHERS[name])
