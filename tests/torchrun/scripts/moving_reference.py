"""DPO whose reference model follows the policy. With KILL=STEP, it dies once after that step."""

import os
import signal

import datasets
import tokenizers
import torch
import transformers
import trl


class Kill(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        if str(state.global_step) == os.environ.get("KILL") and not os.path.exists("killed"):
            os.mkfifo("killed")
            os.kill(os.getpid(), signal.SIGKILL)


torch.manual_seed(0)
sizes = dict(hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2)
config = transformers.LlamaConfig(vocab_size=8, initializer_range=0.2, **sizes)
if not os.path.exists("base"):
    transformers.LlamaForCausalLM(config).save_pretrained("base")
letters = tokenizers.models.BPE({letter: number for number, letter in enumerate("_.abcdef")}, [])
pairs = [dict(prompt=x + y, chosen=y + "ab", rejected=x + "fe") for x in "abcdef" for y in "abcd"]
arguments = trl.DPOConfig(
    "out",
    sync_ref_model=True,
    ref_model_sync_steps=2,
    beta=0.5,
    max_steps=12,
    per_device_train_batch_size=2,
    learning_rate=0.01,
    save_steps=6,
    use_cpu=True,
    bf16=False,
    report_to="none",
    disable_tqdm=True,
)
trainer = trl.DPOTrainer(
    "base",
    args=arguments,
    train_dataset=datasets.Dataset.from_list(pairs),
    processing_class=transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizers.Tokenizer(letters), pad_token="_", eos_token="."
    ),
    callbacks=[Kill()],
)
trainer.train()
print("RESULT", trainer.model.lm_head.weight.tolist())
