"""Beside transformers itself, which TESON_TRANSFORMERS names a Python for (by default the checkout's)."""

import os
import subprocess

import python_test
from conversations_test import SETS as CHAT
from conversations_test import write_conversations
from harness import SOURCE, TESON, Skip, main

PYTHON = os.environ.get("TESON_TRANSFORMERS", str(python_test.PYTHON))
GENERATE = """
import sys, transformers
folder, prompt, tokens = sys.argv[1:]
tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
model = transformers.AutoModelForCausalLM.from_pretrained(folder)
ids = tokenizer(prompt, return_tensors="pt").input_ids
print(tokenizer.decode(model.generate(ids, max_new_tokens=int(tokens), do_sample=False)[0], skip_special_tokens=True))
"""

ANSWER = """
import sys, transformers
folder, question = sys.argv[1:]
tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
model = transformers.AutoModelForCausalLM.from_pretrained(folder)
asked = tokenizer.apply_chat_template([{"role": "user", "content": question}], add_generation_prompt=True, return_tensors="pt", return_dict=True)
ids = model.generate(**asked, max_new_tokens=60, do_sample=False)[0]
print(tokenizer.decode(ids[asked.input_ids.shape[1]:], skip_special_tokens=True))
"""

DIFFERENCE = """
import sys, torch, transformers
tokens = torch.randint(300, (2, 24), generator=torch.Generator().manual_seed(1))
one, other = (transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)(tokens).logits for folder in sys.argv[1:])
print((one - other).abs().max().item())
"""


def python(*arguments, **environment):
    done = subprocess.run([PYTHON, *map(str, arguments)], capture_output=True, text=True, timeout=600, check=False,
                          env={**os.environ, **environment})
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout


def needs_transformers():
    if subprocess.run([PYTHON, "-c", "import transformers, torch"], capture_output=True, check=False).returncode != 0:
        raise Skip("no Python with transformers and torch (TESON_TRANSFORMERS)")


def transformers_continues_a_text_as_we_do(case):
    needs_transformers()
    run = case.train(sets=["train.steps=300", "cluster.replicas=1"], seconds=300)
    subprocess.run([TESON, "export", run.folder, case.folder / "exported"], check=True)
    for prompt in ("The", "It was"):
        ours = subprocess.run([TESON, "generate", run.folder, "--prompt", prompt, "--tokens", "60", "--temperature", "0"],
                              capture_output=True, text=True, check=True).stdout
        theirs = python("-c", GENERATE, case.folder / "exported", prompt, 60)
        assert ours == theirs, (ours, theirs)


def transformers_answers_as_we_do(case):
    needs_transformers()
    write_conversations(case.folder)
    run = case.train(sets=[*CHAT, "cluster.replicas=1"])
    subprocess.run([TESON, "export", run.folder, case.folder / "exported"], check=True)
    for question in ("1 and 2?", "\n 64 and 3? "):
        ours = subprocess.run([TESON, "generate", run.folder, "--chat", question, "--temperature", "0"], capture_output=True, text=True, check=True).stdout
        assert ours == python("-c", ANSWER, case.folder / "exported", question) == "Good day!\n", ours


def wider_models_give_the_same_gradients(case):
    needs_transformers()
    python(SOURCE / "tests" / "models" / "make.py", case.folder / "models", 16)
    program = TESON.absolute().with_name("teson_model_test")
    done = subprocess.run([program, "--gtest_filter=*HuggingFace*"], capture_output=True, text=True, check=False,
                          env={**os.environ, "TESON_MODELS": str(case.folder / "models")})
    assert done.returncode == 0 and "[  PASSED  ] 5 tests" in done.stdout, done.stdout[-3000:]
    for model in (case.folder / "models").iterdir():
        subprocess.run([TESON, "export", model, case.folder / model.name], check=True)
        difference = float(python("-c", DIFFERENCE, model, case.folder / model.name))
        assert difference < 1e-5, (model.name, difference)


def a_model_of_transformers_survives_a_kill(case):
    needs_transformers()
    example = SOURCE / "examples" / "python" / "hugging_face.py"
    sets = ["train.steps=40", f"model.module={example}:model", f"model.loss={example}:loss", f"model.python={PYTHON}"]
    plain = case.train("plain", sets=[*sets, "cluster.replicas=1"], seconds=300).summary()
    killed = case.train("killed", sets=sets, inject=["kill:replica=1,step=10"], seconds=300).summary()
    assert plain["weights_sha256"] == killed["weights_sha256"], (plain, killed)
    assert killed["failures"][0]["cause"] == "SIGKILL", killed
    assert plain["loss_last"] < plain["loss_first"] - 1, plain


if __name__ == "__main__":
    main(transformers_continues_a_text_as_we_do, transformers_answers_as_we_do, wider_models_give_the_same_gradients,
         a_model_of_transformers_survives_a_kill)
