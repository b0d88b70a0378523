"""store_runs.py BUILD: makes runs.tar.xz with a build of d91eebb, in an empty /tmp/teson-release.

The archive holds the data, a random base model and, for each file in jobs/, runs/NAME after four
steps. In expected/NAME is what the release trains from there, and what it reads from that run.
"""

import json
import os
import pathlib
import shutil
import subprocess
import sys

import tokenizers
import torch
import transformers

HERE, BUILD = pathlib.Path(__file__).absolute().parent, pathlib.Path(sys.argv[1]).absolute()
sys.path[:0] = [str(BUILD / "python"), "."]
os.environ["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]])
TEMPLATE = (
    "{% for m in messages %}{{ m.role + ': ' + m.content + eos_token }}{% endfor %}"
    "{{ 'assistant: ' if add_generation_prompt }}"
)
LEFT_OUT = ("secret", "lock", ".lock", "logs", "report.html", "events.out.*")


def teson(*words):
    return subprocess.check_output([BUILD / "bin/teson", *words], text=True)


def chat(model):
    return teson("generate", model, "--chat", "3 + 3?", "--top-k=3", "--tokens=12")


def write_conversations():
    with open("chat.jsonl", "w") as file:
        for n in range(40):
            turns = [("user", f"{n} + {n}?"), ("assistant", f"It is {2 * n}.")]
            messages = [{"role": role, "content": text} for role, text in turns]
            print(json.dumps({"messages": messages}), file=file)


def write_base_model():
    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    core = tokenizers.Tokenizer(tokenizers.models.BPE({c: i for i, c in enumerate(alphabet)}, []))
    core.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    core.decoder = tokenizers.decoders.ByteLevel()
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=core, eos_token="<|end|>", chat_template=TEMPLATE
    ).save_pretrained("base")
    sizes = {"vocab_size": 257, "hidden_size": 8, "intermediate_size": 16, "num_hidden_layers": 1}
    config = transformers.LlamaConfig(
        **sizes, num_attention_heads=2, bos_token_id=None, eos_token_id=256, initializer_range=0.5
    )
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).bfloat16().save_pretrained("base")


def store(name):
    run, expected = f"runs/{name}", pathlib.Path("expected", name)
    train = ["train", f"{name}.toml", "--set", "checkpoint.keep=1", "--run-dir"]
    teson(*train, run, "--steps", "4")
    shutil.copytree(run, f"later/{name}")
    teson(*train, f"later/{name}", "--steps", "8")
    expected.mkdir(parents=True)
    for file in ("metrics.jsonl", "ledger.jsonl", "summary.json"):
        shutil.copy(f"later/{name}/{file}", expected)
    if name in ("tensor_parallel", "lora"):
        (expected / "run.txt").write_text(chat(run))
        teson("export", run, expected / "export")
    if name == "lora":
        teson("export", run, expected / "merged", "--merge")
        (expected / "merged.txt").write_text(chat(expected / "merged"))
    if name in ("compiled", "hooks"):
        import modules

        from teson import load

        module = modules.Bigram() if name == "compiled" else modules.Classifier()
        state = module.state_dict()
        for tensor in state.values():
            tensor.zero_()
        load(run, module)
        (expected / "loaded.json").write_text(json.dumps({k: state[k].tolist() for k in state}))


shutil.copytree(HERE / "jobs", ".", dirs_exist_ok=True)
write_conversations()
write_base_model()
for job in sorted(HERE.glob("jobs/*.toml")):
    store(job.stem)
options = ["--numeric-owner", "--sort=name", *(f"--exclude={name}" for name in LEFT_OUT)]
contents = ["chat.jsonl", "base", "runs", "expected"]
subprocess.run(["tar", "-cJf", HERE / "runs.tar.xz", *options, *contents], check=True)
