"""A loop with a compiled Llama of two layers for bench_restarts.py. With KILL, it dies once."""

# mypy: allow-untyped-calls
from __future__ import annotations

import hashlib
import os
import signal
import time

attempt = os.environ["TORCHELASTIC_RESTART_COUNT"]
os.makedirs(f"host-{attempt}", exist_ok=True)
os.symlink(f"host-{attempt}", "next")
os.replace("next", "tmp")  # The folder has the same path on every host.
os.environ["TMPDIR"] = os.path.abspath("tmp")
os.environ["TORCHINDUCTOR_COMPILE_THREADS"] = "1"  # The compilers' time then counts as ours.

import torch  # noqa: E402
from transformers import LlamaConfig, LlamaForCausalLM  # noqa: E402

torch.manual_seed(0)
sizes: dict[str, int] = {"hidden_size": 64, "intermediate_size": 128, "vocab_size": 128}
config = LlamaConfig.from_dict(sizes | {"num_hidden_layers": 2, "num_attention_heads": 2})
model = LlamaForCausalLM(config)
optimizer = torch.optim.AdamW(model.parameters())
done = 0
if os.path.exists("saved.pt"):
    done, weights, moments = torch.load("saved.pt")
    model.load_state_dict(weights)
    optimizer.load_state_dict(moments)
compiled = torch.compile(model)

for step in range(done + 1, 9):
    tokens = torch.randint(128, (2, 16), generator=torch.Generator().manual_seed(step))
    began = sum(os.times()[:4])
    compiled(tokens, labels=tokens, use_cache=False).loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == done + 1:
        print("first step", sum(os.times()[:4]) - began)
    print(f"attempt {attempt} ends step {step} at {time.time()}", flush=True)
    if step == 4:
        torch.save((step, model.state_dict(), optimizer.state_dict()), "saved.pt")
    if step == 6 and attempt == "0" and "KILL" in os.environ:
        time.sleep(5)
        os.kill(os.getpid(), signal.SIGKILL)
values = b"".join(each.detach().numpy().tobytes() for each in model.parameters())
print("weights", hashlib.sha256(values).hexdigest())
