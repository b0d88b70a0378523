"""Lets torchtitan 0.5 train a tiny Llama on CPUs. Import this module before torchtitan."""

import importlib
import sys
from unittest.mock import MagicMock

import made_up
import shims
import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from torch.distributed.fsdp._fully_shard import _fsdp_collectives as collectives
from torch.nn.attention import SDPBackend, sdpa_kernel, varlen


def write_data(folder):
    made_up.write_texts(folder, 400)
    vocabulary = {word: index for index, word in enumerate(["<s>", "</s>", *made_up.WORDS])}
    tokenizer = Tokenizer(models.WordLevel(vocabulary))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text('{"bos_token": "<s>", "eos_token": "</s>"}')


def causal_attention(query, key, value, *_, **__):
    """Stands for a GPU kernel, and ignores where documents end."""
    by_head = (tensor.transpose(0, 1) for tensor in (query, key, value))
    with sdpa_kernel(SDPBackend.MATH):
        mixed = torch.nn.functional.scaled_dot_product_attention(*by_head, is_causal=True)
    return mixed.transpose(0, 1)


def tiny():
    from torchtitan.components.checkpointer import CheckpointManager
    from torchtitan.components.data.text_datasets import DATASETS
    from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

    DATASETS["c4_test"].source.load_dataset_kwargs["data_files"] = "data/train.json"
    config = llama3_debugmodel(seq_len=16)
    del config.model.layers[1:]
    config.hf_assets_path = "data"
    config.dump_folder = "out"
    config.debug.seed = 1
    config.training.steps = 25
    config.training.num_tokens_per_microbatch_per_dp_rank = 32
    config.precision.param_dtype = "float32"
    config.checkpointer = CheckpointManager.Config(interval=10)
    return config


def train(*arguments):
    sys.argv[1:] = arguments
    importlib.import_module("torchtitan.train").main()


shims.pose_as_accelerator()
torch._utils._get_available_device_type = lambda: "cpu"
varlen.varlen_attn = causal_attention
factors = collectives._get_gradient_divide_factors  # Gloo has only the plain sum.
collectives._get_gradient_divide_factors = lambda *args: factors(*args[:5], True)
sys.modules["renderers"] = sys.modules["renderers.configs"] = MagicMock()  # Only chats need it.
made_up.once("data", write_data)
