"""trainers.py FEATURE...: an ordinary TRL training of a tiny Llama."""

import copy
import json
import os
import random
import sys
import tempfile

sys.modules["triton"] = None  # TRL then uses its torch code.

import stand_ins  # noqa: E402

stand_ins.bitsandbytes()

import datasets  # noqa: E402
import peft  # noqa: E402
import tokenizers  # noqa: E402
import torch  # noqa: E402
import transformers as hf  # noqa: E402
import trl  # noqa: E402

has, draw = set(sys.argv[1:]), random.Random(0)
datasets.disable_progress_bars()
words = {word: i for i, word in enumerate(["<pad>", "<eos>", *(f"w{i}" for i in range(126))])}
core = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, "<pad>"))
core.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
tokenizer = hf.PreTrainedTokenizerFast(tokenizer_object=core, pad_token="<pad>", eos_token="<eos>")
shape = dict(vocab_size=128, hidden_size=64, intermediate_size=128, num_hidden_layers=1)
shape |= dict(num_attention_heads=4, num_key_value_heads=2, pad_token_id=0, eos_token_id=1)
hf.set_seed(0)
model = hf.LlamaForCausalLM(hf.LlamaConfig(**shape))


def rows(*columns):
    def text():
        return "".join(f" w{draw.randrange(50)}" for _ in range(draw.randrange(8, 24)))

    return datasets.Dataset.from_list([{name: text() for name in columns} for _ in range(64)])


more = dict(processing_class=tokenizer)
options = dict(output_dir="out", learning_rate=1e-3, report_to=[], max_steps=8, disable_tqdm=True)
options |= dict(per_device_train_batch_size=2, gradient_accumulation_steps=2, fp16="fp16" in has)
if "qlora" in has:
    model.save_pretrained(folder := tempfile.mkdtemp(dir="."))
    nf4 = hf.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    model = model.from_pretrained(folder, quantization_config=nf4, device_map={"": 0})
options |= dict(each.lstrip("-").split("=") for each in has if "=" in each)
options |= dict(fsdp=bool(has & {"--fsdp", "job.yaml"}) or None, optim_target_modules=["mlp"])
if "vllm" in has:
    port, group_port = map(int, os.environ["STAND_IN_PORTS"].split())
    options |= dict(use_vllm=True, vllm_mode="colocate" if "colocate" in has else "server")
    options |= dict(vllm_server_base_url=f"http://127.0.0.1:{port}", vllm_group_port=group_port)
    options |= dict(gradient_accumulation_steps=4, logging_steps=1, disable_dropout=True)
    options |= dict(eval_strategy="steps", eval_steps=4, per_device_eval_batch_size=4)
    more["eval_dataset"] = rows("prompt").take(4)
    torch.backends.cuda.enable_cudnn_sdp(False)  # for plain `python`, since the mock has no cuDNN
if "own" in has:
    more["rollout_func"] = lambda *_: None
if has & {"lora", "qlora"}:
    more["peft_config"] = peft.LoraConfig(r=64, lora_dropout=0.1, task_type="CAUSAL_LM")
if "dpo" in has:
    data = rows("prompt", "chosen", "rejected")
    more["ref_model"] = None if "peft_config" in more else copy.deepcopy(model)
    trainer = trl.DPOTrainer(model, args=trl.DPOConfig(**options), train_dataset=data, **more)
elif has & {"grpo", "rloo"}:
    generate, name = model.generate, "GRPO" if "grpo" in has else "RLOO"
    if not has & {"fp16", "qlora", "vllm"}:
        model.to(torch.bfloat16)

    def generate_and_count(*arguments, **keywords):
        before, completions = stand_ins.sent_bytes(), generate(*arguments, **keywords)
        assert stand_ins.sent_bytes() - before <= model.get_memory_footprint()
        return completions

    model.generate = generate_and_count
    config = getattr(trl, f"{name}Config")(**options, num_generations=2, max_completion_length=6)
    more["reward_funcs"] = lambda completions, **_: [float(len(each)) for each in completions]
    trainer = getattr(trl, f"{name}Trainer")(
        model, args=config, train_dataset=rows("prompt"), **more
    )
else:
    trainer = trl.SFTTrainer(model, trl.SFTConfig(**options), train_dataset=rows("text"), **more)
trainer.train()
assert trainer.model.device.type == "cuda"
print("FIRST", json.dumps(trainer.state.log_history[0]))
