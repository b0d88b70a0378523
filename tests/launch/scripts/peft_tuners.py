"""Trains each tuner of the installed peft under plain `python`, and as two replicas with a restart.

The arguments may name the tuners."""

import collections
import pathlib
import re
import sys

import peft
import transformers.trainer  # noqa: F401
from restarts import restarted, result_of
from transformers import LlamaForCausalLM  # noqa: F401

SCRIPT = """
import dataclasses, hashlib, sys, peft, torch, transformers
transformers.set_seed(0)
cls = peft.PEFT_TYPE_TO_CONFIG_MAPPING[sys.argv[1]]
sizes = dict(vocab_size=32, hidden_size=32, intermediate_size=32, num_attention_heads=2)
model = transformers.LlamaForCausalLM(transformers.LlamaConfig(num_hidden_layers=1, **sizes))
wanted = dict(
    task_type="CAUSAL_LM", target_modules=["q_proj", "up_proj"], feedforward_modules=["up_proj"],
    num_virtual_tokens=2, encoder_hidden_size=8, total_step=6, n_frequency=16, vector_length=8,
    block_size=8, group_size=8, adapter_len=2, adapter_layers=1)
wanted |= {} if sys.argv[1] in ("OFT", "ADALORA") else dict(r=4)
if sys.argv[1] in ("ADAPTION_PROMPT", "LN_TUNING", "TRAINABLE_TOKENS"):
    wanted = dict(task_type="CAUSAL_LM", adapter_len=2, adapter_layers=1, token_indices=[1, 2])
names = wanted.keys() & {field.name for field in dataclasses.fields(cls)}
model = peft.get_peft_model(model, cls(**{name: wanted[name] for name in names}))

class Allocate(transformers.TrainerCallback):
    def on_optimizer_step(self, args, state, control, **_):
        if sys.argv[1] == "ADALORA":
            model.base_model.update_and_allocate(state.global_step)

rows = [dict(input_ids=x, labels=x, attention_mask=x * 0 + 1) for x in torch.randint(32, (16, 6))]
arguments = transformers.TrainingArguments(
    "out", max_steps=6, learning_rate=0.01, per_device_train_batch_size=2, use_cpu=True,
    gradient_accumulation_steps=2, save_strategy="no", disable_tqdm=True, report_to="none")
output = transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Allocate()]).train()
weights = repr([each.tolist() for each in model.parameters()])
print("RESULT", output.training_loss, hashlib.sha256(weights.encode()).hexdigest())
"""


def verdict(command):
    plain = result_of(restarted(command, [], is_launched=False))
    if not plain:
        return "does not train under python"
    said = restarted(command, [3], replicas=2)
    if re.search(r"launch\.(Refusal|Unsupported): a microbatch", said):
        print(command[1], said.splitlines()[-1])
        return "refused by name"
    found = result_of(said)
    if found and "teson:" not in said:
        if found == plain:
            return "the bits of python"
        # PVeRA samples in its forward pass, and microbatches have random numbers of their own.
        if command[1] == "PVERA" and found == result_of(restarted(command, [])):
            return "the bits of an undisturbed run"
    print(command[1], plain, said[-700:])
    return "FAILED"


script = pathlib.Path("tuner.py").absolute()
script.write_text(SCRIPT)
verdicts = collections.defaultdict(list)
for name in sys.argv[1:] or [each.value for each in peft.PEFT_TYPE_TO_CONFIG_MAPPING]:
    verdicts[verdict([script, name])].append(name)
print(dict(verdicts))
sys.exit("FAILED" in verdicts)
