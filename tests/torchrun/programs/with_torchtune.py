"""torchtune's recipe full_finetune_distributed for five epochs of five steps.

    tune run --nproc-per-node 2 with_torchtune --config llama3_2/1B_full

It resumes with `resume_from_checkpoint=True checkpointer.checkpoint_files=[epoch_N/FILE]`.
"""

import base64
import json
import runpy
import sys
from pathlib import Path

import made_up
import shims
import torch
import torchtune
from safetensors.torch import save_file
from torchtune import training
from torchtune.models.convert_weights import tune_to_hf
from torchtune.models.llama3._tokenizer import SPECIAL_TOKENS
from torchtune.models.llama3_2 import llama3_2

HEADS = {"num_heads": 2, "num_kv_heads": 2}
SIZES = {"vocab_size": 320, "num_layers": 1, "embed_dim": 32, "max_seq_len": 32, **HEADS}


def write_data(folder):
    made_up.write_texts(folder, 40)


def write_model(folder):
    torch.manual_seed(0)
    weights = tune_to_hf(llama3_2(**SIZES).state_dict(), dim=32, **HEADS)
    save_file(weights, folder / "model.safetensors")
    config = {"hidden_size": 32, "num_attention_heads": 2, "num_key_value_heads": 2}
    (folder / "config.json").write_text(json.dumps(config))
    lines = (b"%s %d\n" % (base64.b64encode(bytes([byte])), byte) for byte in range(256))
    (folder / "tokenizer.model").write_bytes(b"".join(lines))
    special = [{"id": index, "content": name} for index, name in enumerate(SPECIAL_TOKENS, 256)]
    (folder / "special.json").write_text(json.dumps({"added_tokens": special}))


training.get_memory_stats = training.log_memory_stats = shims.do_nothing
shims.pose_as_accelerator()
shims.kill_at_step(13)
made_up.once("data", write_data)
made_up.once("model", write_model)
sys.argv += [f"model.{name}={size}" for name, size in SIZES.items()]
sys.argv += """model._component_=torchtune.models.llama3_2.llama3_2 device=cpu seed=0 epochs=5
    batch_size=2 gradient_accumulation_steps=2 output_dir=out checkpointer.checkpoint_dir=model
    tokenizer.path=model/tokenizer.model tokenizer.special_tokens_path=model/special.json
    tokenizer.max_seq_len=17 dataset._component_=torchtune.datasets.text_completion_dataset
    dataset.source=json dataset.data_files=data/train.json""".split()
recipes = Path(torchtune.__file__).parents[1] / "recipes"
runpy.run_path(str(recipes / "full_finetune_distributed.py"), run_name="__main__")
