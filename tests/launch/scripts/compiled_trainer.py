"""A Llama under `torch_compile=True`, with autocast, dropout and activation checkpointing."""

import torch
import transformers

from teson.launch.integrations import dynamo

dynamo.SEGMENT_ELEMENTS_MIN = 2000
transformers.set_seed(0)
sizes = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 48, "num_attention_heads": 2}
config = transformers.LlamaConfig(
    **sizes, num_hidden_layers=2, tie_word_embeddings=True, attention_dropout=0.1, use_cache=False
)
arguments = transformers.TrainingArguments(
    "out",
    use_cpu=True,
    bf16=True,
    max_steps=4,
    per_device_train_batch_size=2,
    gradient_checkpointing=True,
    torch_compile=True,
    report_to="none",
)
rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(64, (16, 8))]
transformers.Trainer(transformers.LlamaForCausalLM(config), arguments, train_dataset=rows).train()
print("graphs:", torch._dynamo.utils.counters["aot_autograd"]["total"])
