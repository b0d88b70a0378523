"""What `teson launch` makes of settings and calls that are meant for torchrun."""

import pathlib

import tiny_trainer  # noqa: F401 (the forks use it)
import transformers.trainer  # noqa: F401
from restarts import restarted

ADAM = {"type": "AdamW", "params": {"lr": "auto", "betas": [0.8, 0.9], "weight_decay": "auto"}}
ZERO = {"stage": 2, "offload_optimizer": {"device": "cpu"}}
CONFIG = {"gradient_clipping": 0.5, "optimizer": ADAM, "zero_optimization": ZERO}
for code, *expected in (
    (
        f"a = make(deepspeed={CONFIG}).args\nprint(a.max_grad_norm, a.adam_beta1, a.learning_rate)",
        *("0.5 0.8 0.03", "ZeRO-2", "offload_optimizer is not done", "give --shards N"),
    ),
    (
        "make(deepspeed={'scheduler': {'type': 'WarmupLR'}})",
        "cannot follow DeepSpeed's scheduler.type",
    ),
    ("make(deepspeed={'optimizer': {'type': 'Lamb'}})", "optimizer.type = Lamb"),
    ("make(deepspeed={'zero_optimization': {'zero_quantized_weights': True}})", "cannot follow"),
    ("make(fsdp='full_shard', fsdp_config={'xla': True})", "cannot follow fsdp_config's xla"),
    ("make(deepspeed={'bf16': {'enabled': 'false'}})", "bf16.enabled is 'false'", "bool"),
    ("make(deepspeed={'gradient_accumulation_steps': 4.0})", "steps is 4.0", "valid int"),
    ("make(deepspeed={'gradient_clipping': float('nan')})", "gradient_clipping is nan"),
    ("make(deepspeed=__file__)", "a.py' must be a JSON file"),
    ("torch.distributed.all_reduce(torch.ones(1))", "a.py:2 calls torch.distributed.all_reduce()"),
    (
        "import accelerate\nsgd = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())\n"
        "accelerate.Accelerator().prepare(sgd).step()",
        "steps an optimizer through accelerate",
    ),
):
    (script := pathlib.Path("a.py").absolute()).write_text(f"from tiny_trainer import *\n{code}\n")
    text = restarted([script], [])
    assert all(words in text for words in expected), text
