"""Trains a small Llama with transformers' Trainer and with TRL's, for context parallelism.

Arguments: an output folder, and any of trainer, bf16, sft, dpo and grpo. With CP_SIZE set, the
trainers also get a ParallelismConfig. The script never mentions Tesón.
"""

import json
import os
import pathlib
import sys

import accelerate
import datasets
import tokenizers
import torch
import transformers
import trl

words = tokenizers.Tokenizer(tokenizers.models.WordLevel({f"w{n}": n for n in range(64)}, "w0"))
words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
tokenizer = transformers.PreTrainedTokenizerFast(
    tokenizer_object=words, pad_token="w0", eos_token="w63"
)
ROWS = [[(7 * n + (n % 3 + 1) * i) % 62 + 1 for i in range(6 + n * n % 17)] for n in range(64)]
TEXTS = [[f" w{each}" for each in row] for row in ROWS]
SIZES = {"hidden_size": 32, "intermediate_size": 40, "num_hidden_layers": 2, "vocab_size": 64}
SIZES |= {"num_attention_heads": 4, "num_key_value_heads": 2, "initializer_range": 0.1}


def build():
    transformers.set_seed(0)
    config = transformers.LlamaConfig(**SIZES, pad_token_id=0, bos_token_id=1, eos_token_id=63)
    return transformers.LlamaForCausalLM(config)


def data(rows):
    parts = {"train_dataset": rows[:56], "eval_dataset": rows[56:]}
    return {name: datasets.Dataset.from_list(part) for name, part in parts.items()}


def made_up_completions(_, input_ids, **__):
    """Workers draw other samples than plain Python, so these follow from the prompts."""
    starts = input_ids.sum(1, keepdim=True) + torch.arange(len(input_ids))[:, None] % 2 * 9
    return torch.cat([input_ids, (starts + torch.arange(5)) % 62 + 1], 1)


def make(name, folder):
    settings = {"output_dir": folder, "max_steps": 3, "logging_steps": 1, "save_strategy": "no"}
    settings |= {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2}
    settings |= {"per_device_eval_batch_size": 4, "eval_strategy": "steps", "eval_steps": 3}
    settings |= {"optim": "sgd", "learning_rate": 0.1, "use_cpu": True, "report_to": "none"}
    settings |= {"bf16": name == "bf16", "disable_tqdm": True}
    if size := os.environ.get("CP_SIZE"):
        settings["parallelism_config"] = accelerate.ParallelismConfig(cp_size=int(size))
    tokens = [{"input_ids": row} for row in ROWS]
    if name == "sft":
        arguments = trl.SFTConfig(**settings, packing=True, max_length=40)
        return trl.SFTTrainer(build(), arguments, processing_class=tokenizer, **data(tokens))
    if name == "dpo":
        pairs = [
            {"prompt": "".join(x[:3]), "chosen": "".join(x[3:]), "rejected": "".join(x[:3:-1])}
            for x in TEXTS
        ]
        arguments = trl.DPOConfig(**settings)
        return trl.DPOTrainer(
            build(), build(), arguments, processing_class=tokenizer, **data(pairs)
        )
    if name == "grpo":
        settings |= {"num_generations": 2, "max_completion_length": 5, "beta": 0.0}
        prompts = data([{"prompt": "".join(text[: 3 + len(text) % 4])} for text in TEXTS])

        def reward(completion_ids, **_):
            return [sum(ids) / 100 for ids in completion_ids]

        transformers.GenerationMixin.generate = made_up_completions
        arguments = trl.GRPOConfig(**settings, entropy_coef=0.1)
        return trl.GRPOTrainer(build(), reward, arguments, processing_class=tokenizer, **prompts)
    collator = transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)
    arguments = transformers.TrainingArguments(**settings)
    return transformers.Trainer(build(), arguments, collator, **data(tokens))


for name in sys.argv[2:]:
    folder = pathlib.Path(sys.argv[1], name)
    trainer = make(name, str(folder))
    trainer.train()
    trainer.save_model()
    if trainer.is_world_process_zero():
        (folder / "history.json").write_text(json.dumps(trainer.state.log_history))
