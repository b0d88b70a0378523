"""Every architecture of the installed transformers, shrunk from its default configuration."""

import itertools
import re

from reference import tokenizers, torch, transformers

AUTO = transformers.models.auto.modeling_auto
CAUSAL = AUTO.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
IMAGE_TEXT = AUTO.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES
KINDS = sorted({*CAUSAL, *IMAGE_TEXT})
VOCABULARY = 320
CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
IDS = {"bos_token_id": 256, "pad_token_id": 256, "eos_token_id": 258}
LAYERS = r"(num_hidden_|num_|n_|decoder_|encoder_|num_(de|en)coder_|conf_num_hidden_)?layers?|depth"
# The first pattern that matches a field's name gives its greatest value.
LIMITS = {
    r".*(max_pos|n_positions|n_ctx|max_seq|max_target_pos|context_length).*": 512,
    r".*vocab.*": VOCABULARY,
    r"qk_head_dim": 16,
    r"qk_(nope|rope)_head_dim|rotary_dim": 8,
    r".*head_?(dim|size)|d_head|dim_head|d_kv|kv_channels|.*_d_head": 16,
    r"(n_)?mamba_(n_)?heads": 4,
    r"index(er)?_n_heads": 32,  # with few, scores tie at 0, and topk breaks ties arbitrarily
    r".*heads|n_head|num_query_groups": 2,
    r".*(experts_per_tok(en)?|moe_topk|top_k_experts|moe_k)": 2,
    r".*(num_experts|_experts|expert_num)": 4,
    r".*n_groups?|topk_group|num_expert_group|first_k_dense_replace|num_dense_layers": 1,
    r".*(sliding_window|window_size|attention_chunk_size|local_attention).*": 24,
    r".*(rank|d_state|state_size|chunk_size)|index_topk": 16,
    r"adapter_input_size": 32,
    r"num_blocks|.*codebook_size|num_embeddings": 4,
    r".*(hidden|intermediate|embed|embd|emb_|ffn|_dim|d_model|d_ff|dff|inner|width|channels).*": 32,
}
# Fields that some defaults leave empty, although the model needs them.
FILLED = {"head_dim": 16, "num_key_value_heads": 2, "num_experts_per_tok": 2, "n_routed_experts": 4}
SIGLIP = {"model_type": "siglip_vision_model", "hidden_size": 32, "intermediate_size": 32}
SIGLIP |= {"num_hidden_layers": 1, "num_attention_heads": 2, "image_size": 16, "patch_size": 8}
MROPE = {"rope_parameters.mrope_section": [2, 3, 3]}
WINDOWED = {"num_hidden_layers": 4, "layer_types": ["sliding_attention", "full_attention"] * 2}
IMAGE_TOKENS = ["<image>", "<|image token|>", "<|extra_200|>", "<|extra_201|>", "<|image start|>"]
VOCABULARY_MAP = {"vocabulary_map": {name: 300 + i for i, name in enumerate(IMAGE_TOKENS)}}
MOLMO = {"adapter_config.vision_feature_layer": [1, 0]}
# What those rules cannot know, by model_type, which may be that of a part of another model.
CORRECTIONS = {
    "apertus1p5": {"image_token_offset": 300, "audio_token_offset": 304},
    "bamba": {"attn_layer_indices": [1]},
    "chameleon": VOCABULARY_MAP,
    "cohere_compass_text": {
        "rope_parameters": {
            "full_attention": {
                "rope_type": "default",
                "rope_theta": 1e4,
                "mrope_section": [3, 3, 2],
            }
        }
    },
    "dbrx": {"attn_config.rope_theta": 1e4, "attn_config.clip_qkv": 8.0},
    "deepseek_ocr2_text": {"mlp_layer_types": ["dense", "sparse"]},
    "diffusion_gemma_text": {"num_experts": 4, "top_k_experts": 2, "moe_intermediate_size": 16},
    "dory": {
        "num_hidden_layers": 6,
        "layer_types": [
            "sliding_attention",
            "mlp",
            "full_attention",
            "mlp",
            "sliding_attention",
            "mlp",
        ],
        "n_input_layers": 2,
        "n_recurrent_layers": 2,
        "n_output_layers": 2,
    },
    "dots1": {"n_shared_experts": 1},
    "emu3": VOCABULARY_MAP,
    "ernie4_5_vl_moe_text": {
        "rope_parameters.mrope_section": [3, 3, 2],
        "moe_intermediate_size": [16, 16],
    },
    "falcon_h1": {"mamba_d_ssm": 32},
    "fast_vlm": {"vision_config": SIGLIP},
    "florence_vision": {"embed_dim": [32] * 4},
    "gemma4_text": {
        **WINDOWED,
        "per_layer_config": {"1": {"head_dim": 32}, "3": {"head_dim": 32}},
        "num_kv_shared_layers": 2,
    },
    "gemma3n_text": {
        **WINDOWED,
        "num_kv_shared_layers": 2,
        "intermediate_size": [32] * 4,
        "activation_sparsity_pattern": [0.95, 0.0, 0.0, 0.0],
    },
    "glm4v_moe_text": {"rope_parameters.mrope_section": [2, 1, 1]},
    "glm4v_text": MROPE,
    "glm_ocr_text": MROPE,
    "granite4_vision": {
        "downsample_rate": "1/1",
        "deepstack_layer_map": [[-1, 0]],
        "vision_config.hidden_size": 64,
    },
    "granitemoehybrid": {"layer_types": ["linear_attention", "full_attention"]},
    "hunyuan_vl_text": MROPE,
    "hy_v4_vl": {"text_config.rope_parameters.mrope_section": [2, 1, 1]},
    "inkling_vision": {
        "patch_size": 4,
        "temporal_patch_size": 2,
        "num_hidden_layers": 4,
        "n_layers": 4,
    },
    "jamba": {"attn_layer_period": 2, "attn_layer_offset": 1},
    "kolibri1_1": {
        "num_hidden_layers": 3,
        "layer_types": ["sliding_attention", "indexed_attention", "indexed_attention"],
        "index_layers": [1],
        "kv_source_layers": [0, 1, 1],
        "mlp_only_layers": [0],
    },
    "lfm2": {"layer_types": ["conv", "full_attention"] * 2},
    "lfm2_moe": {"layer_types": ["conv", "full_attention"]},
    "mamba2": {"num_heads": 4},
    "mimo_v2_flash": {"head_dim": 24},
    "molmo2": MOLMO,
    "molmo3": MOLMO,
    "muse_spark_audio": {"hidden_sizes": [8] * 4, "num_hidden_layers": 4},
    "paddleocr_vl_text": MROPE,
    "qwen2_5_omni_text": MROPE,
    "qwen2_5_vl_text": MROPE,
    "qwen2_vl_text": MROPE,
    "qwen4_exp_text": {
        "indexer_n_heads": 32,
        "indexer_kv_heads": 1,
        "indexer_head_dim": 16,
        "indexer_budget": 16,
        "indexer_compress_ratio": 4,
    },
    "reformer": {
        "axial_pos_embds": False,
        "local_attn_chunk_length": 128,
        "attn_layers": ["local", "local"],
    },
    "step3p5": {"sliding_window": 24},
    "xlm": {"causal": True},
    "xmod": {"default_language": "en_XX"},
    "zamba": {
        "num_hidden_layers": 3,
        "layers_block_type": ["linear_attention", "hybrid", "hybrid"],
        "attention_hidden_size": 64,
        "attention_head_dim": 32,
    },
    "zamba2": {
        "attention_hidden_size": 64,
        "attention_head_dim": 32,
        "hybrid_layer_ids": [1],
        "mamba_headdim": 16,
    },
}


def tokenizer():
    """One token for each byte, and ChatML's."""
    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    core = tokenizers.Tokenizer(tokenizers.models.BPE({c: i for i, c in enumerate(alphabet)}, []))
    core.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    core.decoder = tokenizers.decoders.ByteLevel()
    core.add_special_tokens(["<|endoftext|>", "<|im_start|>", "<|im_end|>"])
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=core, eos_token="<|im_end|>", chat_template=CHATML
    )


def _keep_one_layer_of_each_kind(fields):
    counts = [key for key in fields if re.fullmatch(LAYERS, key) and type(fields[key]) is int]
    count = max((fields[key] for key in counts), default=0)
    lists = {key: x for key, x in fields.items() if isinstance(x, list) and len(x) == count > 2}
    kinds = {}
    for layer in range(count):
        kinds.setdefault(repr([x[layer] for x in lists.values()]), layer)
    kept = list(kinds.values())[:4] if len(kinds) > 1 else [0, 1]
    fields.update({key: [x[layer] for layer in kept] for key, x in lists.items()})
    fields.update({key: min(fields[key], len(kept)) for key in counts})
    if own := fields.get("per_layer_config"):
        fields["per_layer_config"] = {
            str(kept.index(int(layer))): x for layer, x in own.items() if int(layer) in kept
        }


def _shrink(fields, spare_ids):
    _keep_one_layer_of_each_kind(fields)
    heads, kv_heads = fields.get("num_attention_heads"), fields.get("num_key_value_heads")
    if heads and kv_heads and kv_heads < heads:
        fields["num_key_value_heads"] = 1
    if fields.get("qk_rope_head_dim") and fields["qk_rope_head_dim"] == fields.get("head_dim"):
        fields["head_dim"] = 8
    for key, value in fields.items():
        if isinstance(value, dict) and all(isinstance(name, str) for name in value):
            _shrink(value, spare_ids)
        elif value is None and key in FILLED:
            fields[key] = FILLED[key]
        elif key in IDS:
            fields[key] = IDS[key]
        elif key == "mrope_section":
            fields[key] = [3, 3, 2] if len(value) == 3 else [2] * len(value)
        elif re.search(r"dropout|pdrop|layerdrop|jitter|drop_path", key) and type(value) is float:
            fields[key] = 0.0
        elif re.fullmatch(r"init(ializer)?_(range|std)", key):
            fields[key] = 0.1
        elif type(value) is int and re.search(r"(_id|token_index)$", key):
            fields[key] = next(spare_ids) if value >= VOCABULARY else value
        elif type(value) is int:
            limits = (most for name, most in LIMITS.items() if re.fullmatch(name, key))
            fields[key] = min(value, next(limits, value))
    if "is_decoder" in fields and not fields.get("is_encoder_decoder"):
        fields["is_decoder"] = True
    _correct(fields, CORRECTIONS.get(fields.get("model_type"), {}))


def _correct(fields, corrections):
    for path, value in corrections.items():
        *parents, key = path.split(".")
        part = fields
        for parent in parents:
            part = part[parent]
        part[key] = value


def auto_class(kind):
    return getattr(
        transformers, f"AutoModelFor{'ImageTextToText' if kind in IMAGE_TEXT else 'CausalLM'}"
    )


def build(kind, **more):
    """A model in eval mode. All weights are random, also those that would start at 0 or 1."""
    config = transformers.CONFIG_MAPPING[kind]
    fields = config().to_dict()
    _shrink(fields, itertools.cycle(range(270, VOCABULARY)))
    _correct(fields, more)
    config = config.from_dict(fields)
    torch.manual_seed(0)
    model = auto_class(kind).from_config(config, dtype=torch.float32)
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.is_floating_point():
                parameter += 0.05 * torch.randn_like(parameter)
    return model.eval()
