"""GRPO with a synchronous, a failing and two asynchronous calls of tools in every completion.

Each call makes a file in the folder `calls`, and its result differs from that of any other call."""

import asyncio
import os
import tempfile

import datasets
import torch
import transformers
import trl
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from trl.trainer import grpo_trainer

letters = sorted(pre_tokenizers.ByteLevel.alphabet())
by_bytes = Tokenizer(models.BPE({letter: number for number, letter in enumerate(letters)}, []))
by_bytes.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
by_bytes.decoder = decoders.ByteLevel()
tokenizer = transformers.PreTrainedTokenizerFast(
    tokenizer_object=by_bytes, eos_token="<|im_end|>", pad_token="<|endoftext|>"
)
tokenizer.chat_template = trl.chat_template_utils.qwen3_chat_template
torch.manual_seed(0)
sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2}
ids = {"eos_token_id": tokenizer.eos_token_id, "bos_token_id": None}
config = transformers.LlamaConfig(vocab_size=len(tokenizer), num_hidden_layers=1, **sizes, **ids)
model = transformers.LlamaForCausalLM(config)
model.lm_head = torch.nn.Linear(16, len(tokenizer))
model.lm_head.bias.data[tokenizer.eos_token_id] = 5  # The answers are short.


def parse_response(*_, **__):
    """An untrained model would call no tool."""
    calls = [("look", 1), ("look", -1), ("meet", 1), ("meet", 2)]
    functions = [{"name": name, "arguments": {"number": number}} for name, number in calls]
    tool_calls = [{"type": "function", "function": each} for each in functions]
    return {"role": "assistant", "content": "", "tool_calls": tool_calls}


def look(number: int) -> str:
    """Looks.

    Args:
        number: A number.
    """
    descriptor, path = tempfile.mkstemp(dir="calls")
    os.close(descriptor)
    if number < 0:
        raise ValueError("negative")
    return os.path.basename(path)


async def meet(number: int) -> str:
    """Answers only once the call with the other number has begun.

    Args:
        number: 1 or 2.
    """
    name = look(1)
    while number == 1 and not any(each.get_name() == "2" for each in asyncio.all_tasks()):
        await asyncio.sleep(0)
    asyncio.current_task().set_name(str(number))
    for _ in range(3):
        await asyncio.sleep(0)
    return name


def reward(completions, completion_ids, **_):
    for messages in completions:
        results = [each["content"] for each in messages if each["role"] == "tool"]
        assert results.pop(1) == "{'error': 'negative'}", messages
        assert len({*results} & {*os.listdir("calls")}) == 3, messages
    return [float(sum(each) % 7) for each in completion_ids]


grpo_trainer.parse_response = parse_response
os.makedirs("calls", exist_ok=True)
prompts = [{"prompt": [{"role": "user", "content": f"q{number}"}]} for number in range(8)]
arguments = trl.GRPOConfig(
    "out",
    max_steps=3,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    num_generations=2,
    max_completion_length=400,
    max_tool_calling_iterations=1,
    use_cpu=True,
    bf16=False,
    save_strategy="no",
)
trl.GRPOTrainer(
    model,
    reward_funcs=reward,
    args=arguments,
    train_dataset=datasets.Dataset.from_list(prompts),
    processing_class=tokenizer,
    tools=[look, meet],
).train()
