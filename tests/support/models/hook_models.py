"""Models and batches for the hooks route, and their gradients in plain PyTorch.

`python hook_models.py NAME CHECKPOINTS DTYPE` prints how far one step of SGD is from PyTorch's.
"""

import json
import pathlib
import random
import sys

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

sys.path.append(str(pathlib.Path(__file__).parents[2] / "end_to_end"))
from checkpoint_file import newest

WORDS, WIDTH = 512, 32
SEED, LANES, MICROBATCHES, RATE = 7, 4, 2, 8.0


def batch(step, lane, microbatch):
    """Shapes vary, and one microbatch of each step has no target."""
    generator = torch.Generator().manual_seed(1000 * step + 10 * lane + microbatch)
    tokens = torch.randint(WORDS, (2, 4 + (step + lane + microbatch) % 5), generator=generator)
    targets = (tokens + 1) % WORDS
    return tokens, targets.fill_(-100) if (lane, microbatch) == (1, 1) else targets


def loss(output, targets):
    logits = getattr(output, "logits", output)
    return F.cross_entropy(logits.float().flatten(0, 1), targets.flatten())


class Block(nn.Module):
    def __init__(self, between=F.gelu, width=WIDTH):
        super().__init__()
        self.norm, self.between = nn.LayerNorm(width), between
        self.up, self.down = nn.Linear(width, 2 * width), nn.Linear(2 * width, width)

    def forward(self, x):
        return x + self.down(self.between(self.up(self.norm(x))))


class Stack(nn.Module):
    def __init__(self, between=F.gelu, width=WIDTH, layers=4):
        super().__init__()
        self.embed = nn.Embedding(WORDS, width)
        self.layers = nn.ModuleList(Block(between, width) for _ in range(layers))
        self.head = nn.Linear(width, WORDS, bias=False)

    def forward(self, tokens):
        x = self.embed(tokens)
        for layer in self.layers:
            x = layer(x)
        return self.head(x)


class Halves(torch.autograd.Function):
    """Its backward is not the derivative of its forward."""

    @staticmethod
    def forward(ctx, x):
        return x.tanh()

    @staticmethod
    def backward(ctx, gradient):
        return gradient / 2


def doubled_gradient(x):
    if x.requires_grad:
        x.register_hook(lambda gradient: 2 * gradient)
    return x.tanh()


def custom_backward():
    return Stack(Halves.apply)


def gradient_hook():
    return Stack(doubled_gradient)


def wide():
    return Stack(width=256, layers=32)


def large():
    return Stack(width=1024, layers=56)


def save_llama(folder):
    import transformers

    shape = {"hidden_size": 256, "intermediate_size": 768, "num_attention_heads": 4}
    config = transformers.LlamaConfig(vocab_size=WORDS, num_hidden_layers=3, **shape)
    transformers.LlamaForCausalLM(config).to(torch.bfloat16).save_pretrained(folder)


def pretrained():
    """What save_llama has left in the working folder, with one block frozen."""
    import transformers

    model = transformers.LlamaForCausalLM.from_pretrained("llama")
    model.model.layers[1].requires_grad_(False)
    return model


def with_dropout():
    return Stack(lambda x: F.dropout(x, 0.1 + random.random() / 2))


def in_bf16():
    return Stack().to(torch.bfloat16)


def sharing_a_buffer_in_bf16():
    model = in_bf16()
    model.register_buffer("first", torch.ones(1))
    model.register_buffer("second", model.first)
    return model


def sharing_a_buffer_widened():
    return sharing_a_buffer_in_bf16().float()


def widened():
    return in_bf16().float()


def tangled_in_bf16():
    """One matrix stays fp32, for code that leaves autocast, and one meets a buffer of its dtype."""

    def in_fp32(layer, arguments, _):
        with torch.autocast(arguments[0].device.type, enabled=False):
            return F.linear(arguments[0].float(), layer.weight, layer.bias)

    def mixed(layer, arguments, _):
        return F.linear(arguments[0], layer.anchor.lerp(layer.weight, 0.5), layer.bias)

    model = Tangled()
    model.layers[4].norm = nn.GroupNorm(2, WIDTH)  # It has no averaged buffer.
    model.layers[0].down.register_buffer("anchor", torch.zeros(WIDTH, 2 * WIDTH))
    model.to(torch.bfloat16).layers[0].down.register_forward_hook(mixed)
    model.layers[0].up.float().register_forward_hook(in_fp32)
    return model


def averaged_in_bf16():
    return Tangled().to(torch.bfloat16)


def averaged_widened():
    return averaged_in_bf16().float()


def wide_in_bf16():
    return wide().to(torch.bfloat16)


def compiled_blocks_in_bf16():
    return compiled_blocks().to(torch.bfloat16)


def compiled_blocks():
    model = Stack()
    for layer in model.layers:
        layer.compile(backend="aot_eager", dynamic=True)
    return model


def mixtral():
    import transformers

    config = transformers.MixtralConfig(
        vocab_size=WORDS,
        hidden_size=WIDTH,
        intermediate_size=48,
        num_hidden_layers=3,
        num_attention_heads=4,
        num_key_value_heads=2,
        num_local_experts=16,
    )
    return transformers.AutoModelForCausalLM.from_config(config, experts_implementation="eager")


def checkpointed_mixtral():
    model = mixtral()
    model.gradient_checkpointing_enable()
    return model


class Experts(nn.Module):
    """The length of the rows decides which expert runs."""

    def __init__(self):
        super().__init__()
        self.experts = nn.ModuleList(Block() for _ in range(5))
        self.norm = nn.BatchNorm1d(WIDTH)

    def forward(self, x):
        x = F.gelu(self.experts[x.shape[1] % 5](x))
        return self.norm(x.transpose(1, 2)).transpose(1, 2)


class Tangled(Stack):
    """All that makes the order of parameters differ from the order of their use."""

    def __init__(self):
        super().__init__(lambda x: doubled_gradient(Halves.apply(x)))
        self.layers.extend([Experts(), Block(), Block(), Block()])
        self.head.weight = self.embed.weight
        self.layers[7].requires_grad_(False)
        self.layers[2].up.weight.register_hook(lambda gradient: 3 * gradient)
        self.unused = nn.Linear(3, 3)

    def forward(self, tokens):
        self.zero_grad()  # later gradients are not written in place
        layers = self.layers
        x = layers[0](layers[3](self.embed(tokens) / 4))
        x = layers[3](layers[7](x)) + F.linear(x, layers[1].down.weight[:, :WIDTH])
        x = checkpoint(layers[1], layers[4](x), use_reentrant=True)
        if x.shape[1] > 4:  # not in the first microbatch
            x = layers[5](x)
        if x.shape[1] < 6:  # in the first microbatch, but not in all
            x = layers[0](x)
        x = checkpoint(lambda x: layers[6](layers[2](x)), x, use_reentrant=False)
        return self.head(x) / 8


class Reported(Stack):
    """Logs which gradients have been handed over when the backward pass reaches the first block.
    Its third block also runs in a nested backward pass, which comes after its other use."""

    def __init__(self):
        super().__init__()
        self.unused = nn.Linear(3, 3)

    def forward(self, tokens):
        x = self.layers[0](self.embed(tokens))
        if x.requires_grad and __name__ != "__main__":
            x.register_hook(lambda _: self.log())
        x = checkpoint(self.layers[2], self.layers[1](x), use_reentrant=True)
        return self.head(self.layers[2](self.layers[3](x)))

    def log(self):
        names = [name for name, each in self.named_parameters() if each.grad is None]
        modules = {".".join(name.split(".")[:2]) for name in names}
        print("handed over:", *sorted(modules), file=sys.stderr, flush=True)


class Peeks(Stack):
    """Reads a block's weight long after that block, but not in the first microbatch."""

    def forward(self, tokens):
        view = self.layers[0].down.weight[:, :WIDTH]
        x = self.embed(tokens)
        for layer in self.layers:
            x = layer(x)
        return self.head(x if tokens.shape[1] < 7 else x @ view)


def gradient_errors(name, checkpoints, autocasts):
    """Relative errors of the first step's gradient, for each tensor and for all together."""
    torch.set_num_threads(1)  # as the workers: LayerNorm rounds each thread's sums to bf16
    torch.manual_seed(SEED)
    model = globals()[name]().train()
    halves = [p for p in model.parameters() if p.dim() > 1 and p.dtype == torch.bfloat16]
    sums = {k: torch.zeros_like(p) for k, p in model.float().named_parameters() if p.requires_grad}
    for parameter in halves if autocasts else ():
        parameter.data = parameter.data.bfloat16()
    count = 0
    for lane in range(LANES):
        for microbatch in range(MICROBATCHES):
            tokens, targets = batch(0, lane, microbatch)
            if targets.max() < 0:
                continue
            model.zero_grad()
            with torch.autocast("cpu", enabled=autocasts):
                mean = loss(model(tokens), targets)
            (mean * targets.numel()).backward()
            count += targets.numel()
            for key, parameter in model.named_parameters():
                if parameter.grad is not None:
                    sums[key] += parameter.grad
    meta, stored = newest(checkpoints)
    assert meta["step"] == 1, meta
    weights = torch.frombuffer(bytearray(stored), dtype=torch.float32)
    offsets = {entry["name"]: entry["offset"] for entry in meta["parameters"]}
    pairs = {}
    for key, total in sums.items():
        before = model.get_parameter(key).detach().flatten().double()
        after = weights[offsets[key] : offsets[key] + len(before)]
        pairs[key] = (before - after) / RATE, total.flatten().double() / count
    pairs["all"] = tuple(torch.cat(side) for side in zip(*pairs.values()))
    return {
        key: float((ours - theirs).norm() / theirs.norm().clamp(min=1e-4))
        for key, (ours, theirs) in pairs.items()
    }


if __name__ == "__main__":
    print(
        json.dumps(gradient_errors(sys.argv[1], pathlib.Path(sys.argv[2]), sys.argv[3] == "bf16"))
    )
