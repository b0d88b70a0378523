"""paired_trainer.py FOLDER FEATURE...: a Trainer script that never mentions Tesón."""

import sys

import torch
import transformers

folder, *has = sys.argv[1:]
sizes = {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "vocab_size": 64}
sizes |= {"num_attention_heads": 4, "num_key_value_heads": 2, "initializer_range": 0.1}
experts = {"num_local_experts": 4} if "experts" in has else {}
config = transformers.AutoConfig.for_model(
    "mixtral" if experts else "llama", **sizes, **experts, use_cache=False
)
transformers.set_seed(0)
model = transformers.AutoModelForCausalLM.from_config(config)
if "lora" in has:
    import peft

    adapters = peft.LoraConfig(r=4, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM")
    model = peft.get_peft_model(model, adapters)


def row(index):
    ids = (7 * index + (index % 3 + 1) * torch.arange(16)) % 64
    mask = torch.arange(16) < (6 + index * index % 11 if "padding" in has else 16)
    return {"input_ids": ids, "attention_mask": mask.long(), "labels": ids.masked_fill(~mask, -100)}


arguments = transformers.TrainingArguments(
    folder,
    max_steps=6,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=4,
    optim="sgd",  # Adam would magnify the rounding of a gradient near 0.
    learning_rate=0.1,
    bf16="bf16" in has,
    gradient_checkpointing="checkpointing" in has,
    eval_strategy="steps" if "evaluation" in has else "no",
    eval_steps=2,
    save_steps=4,
    logging_steps=1,
    use_cpu=True,
    disable_tqdm=True,
    report_to="none",
)
rows = [row(index) for index in range(50)]
trainer = transformers.Trainer(model, arguments, train_dataset=rows[:40], eval_dataset=rows[40:])
trainer.train()
trainer.save_model()
trainer.save_state()
