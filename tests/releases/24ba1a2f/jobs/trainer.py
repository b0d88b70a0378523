"""trainer.py dense|experts|grpo: six steps of a Trainer subclass, or of TRL's GRPOTrainer."""

import json
import pathlib
import sys

import tokenizers
import torch
import transformers

kind = sys.argv[1]
transformers.set_seed(0)
config = transformers.AutoConfig.for_model(
    "mixtral" if kind == "experts" else "llama",
    vocab_size=16,
    hidden_size=8,
    intermediate_size=8,
    num_hidden_layers=1,
    num_attention_heads=2,
    num_key_value_heads=2,
    initializer_range=0.3,
    **({"num_local_experts": 4, "output_router_logits": True} if kind == "experts" else {}),
)
model = transformers.AutoModelForCausalLM.from_config(config)
rows = torch.randint(3, 16, (20, 6))
arguments = {
    "output_dir": "out",
    "use_cpu": True,
    "bf16": False,
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 4,
    "max_steps": 6,
    "learning_rate": 0.02,
    "logging_steps": 2,
    "save_strategy": "no",
    "report_to": "none",
}


class CountingTrainer(transformers.Trainer):
    def __init__(self, **others):
        super().__init__(**others)
        self.rows, self.tokens = 0, []

    def compute_loss(self, model, inputs, *positional, **others):
        self.rows += len(inputs["labels"])
        self.tokens.append(int(inputs["labels"].sum()))
        return super().compute_loss(model, inputs, *positional, **others)

    def log(self, logs, *others):
        super().log(logs | {"rows": self.rows, "tokens": sum(self.tokens)}, *others)


def supervised_trainer():
    samples = [{"input_ids": row, "labels": row} for row in rows]
    evaluation = {"eval_strategy": "steps", "eval_steps": 2, "per_device_eval_batch_size": 2}
    trainer = CountingTrainer(
        model=model,
        args=transformers.TrainingArguments(**arguments, **evaluation),
        train_dataset=samples[:16],
        eval_dataset=samples[16:],
    )
    trainer.evaluate()  # Every checkpoint then holds the values of this call.
    return trainer


def grpo_trainer():
    import datasets
    import trl

    def reward(completion_ids, **_):
        return [sum(ids) / 16 for ids in completion_ids]

    words = ["<pad>", "<s>", "</s>", *"abcdefghijklm"]
    core = tokenizers.Tokenizer(tokenizers.models.WordLevel(dict(zip(words, range(16))), "<pad>"))
    core.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    prompts = [" ".join(words[token] for token in row) for row in rows]
    return trl.GRPOTrainer(
        model,
        reward,
        # After an odd step, the checkpoint holds completions that the next step reuses.
        trl.GRPOConfig(**arguments, num_generations=4, max_completion_length=4, num_iterations=2),
        train_dataset=datasets.Dataset.from_dict({"prompt": prompts}),
        processing_class=transformers.PreTrainedTokenizerFast(
            tokenizer_object=core, pad_token="<pad>", bos_token="<s>", eos_token="</s>"
        ),
    )


trainer = grpo_trainer() if kind == "grpo" else supervised_trainer()
trainer.train()
logged = [
    {key: value for key, value in line.items() if not key.endswith(("time", "_per_second"))}
    for line in trainer.state.log_history
]
pathlib.Path("logged.json").write_text(json.dumps(logged))
