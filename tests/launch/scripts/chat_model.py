"""Writes a tiny chat model, and data sets in the forms that fine-tuning frameworks read."""

import json
import pathlib

import tokenizers
import transformers

transformers.set_seed(0)
special = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
tokens = [*sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet()), *special]
tokenizer = transformers.Qwen2Tokenizer(
    vocab={token: number for number, token in enumerate(tokens)}, merges=[], eos_token=special[2]
)
tokenizer.add_tokens(special, special_tokens=True)
tokenizer.chat_template = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
tokenizer.save_pretrained("model")
config = transformers.Qwen2Config(
    **{"vocab_size": 259, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1},
    **{"num_attention_heads": 2, "num_key_value_heads": 2, "eos_token_id": 258},
    pad_token_id=256,
)
transformers.Qwen2ForCausalLM(config).save_pretrained("model")


def chat(n):
    return [
        {"role": "user", "content": f"Square {n}."},
        {"role": "assistant", "content": f"{n * n}"},
    ]


for name, record in {
    "answers": lambda n: {"instruction": f"Square {n}.", "input": "", "output": f"{n * n}"},
    "chats": lambda n: {"messages": chat(n)},
    "rejected": lambda n: {"messages": chat(n), "rejected_response": "No."},
    "pairs": lambda n: {"prompt": f"Square {n}.", "chosen": f"{n * n}", "rejected": "No."},
}.items():
    pathlib.Path(f"{name}.jsonl").write_text(
        "".join(json.dumps(record(n)) + "\n" for n in range(10))
    )
columns = {"prompt": "prompt", "chosen": "chosen", "rejected": "rejected"}
pairs = {"file_name": "pairs.jsonl", "ranking": True, "columns": columns}
info = {"answers": {"file_name": "answers.jsonl"}, "pairs": pairs}
pathlib.Path("dataset_info.json").write_text(json.dumps(info))
