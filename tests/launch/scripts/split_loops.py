"""Trains small models of transformers in a hand-written loop, for the splits of `teson launch`.

Arguments: an output file, and the names of cases, or "model+loss" of two cases.
The file gets each case's values and weights.
"""

import functools
import os
import sys

import torch
import transformers
from torch.nn import functional

import teson
from teson.launch.step import sharding

job = teson.join()
STEPS = int(os.environ.get("STEPS", "2"))
SIZES = {"hidden_size": 32, "intermediate_size": 40, "num_hidden_layers": 2, "head_dim": 6}
SIZES |= {"vocab_size": 67, "num_attention_heads": 8, "num_key_value_heads": 4}
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
BACKEND = os.environ.get("BACKEND")
ONE_LENGTH = "ONE_LENGTH" in os.environ
CASES = {}
side_losses, tokens = [], {"seen": 0}  # Blocks change these.


if "SLICED" in os.environ:  # Every worker owns some rows of each matrix, as in a large job.
    sharding._slices_of = lambda each, _, shards: shards if each.numel() % 256 == 0 else 1


def build(kind="llama", **settings):
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(kind, **SIZES | settings, initializer_range=0.1)
    return transformers.AutoModelForCausalLM.from_config(config).train()


def standard(model, ids):
    loss = model(input_ids=ids, labels=ids).loss + sum(side_losses)
    side_losses.clear()
    return loss


def case(make=build):
    """Registers a function that takes the model and tokens, and returns the loss."""
    return lambda function: CASES.setdefault(function.__name__, (make, function))


def checkpointed(model, is_reentrant=False):
    model.gradient_checkpointing_enable({"use_reentrant": is_reentrant})
    return model


def with_lora():
    import peft

    config = peft.LoraConfig(r=2, target_modules="all-linear", init_lora_weights=False)
    return peft.get_peft_model(checkpointed(build()), config)


def loaded():
    settings = {}
    if size := os.environ.get("TP_SIZE"):
        from transformers.distributed import DistributedConfig

        settings["distributed_config"] = DistributedConfig(tp_size=int(size))
    return transformers.AutoModelForCausalLM.from_pretrained("model", **settings).train()


def with_noise(model):
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, std=0.2)
    return model


def with_wrong_plan():
    """This MLP mixes its features between its two layers."""
    model = build()
    for layer in model.model.layers:
        layer.mlp.act_fn = torch.nn.Softmax(-1)
    return model


def with_recomputed_attention():
    """These blocks pass no keywords on, so a recomputation would not know of the split."""

    class Recomputed(torch.nn.Module):
        def forward(self, hidden_states, **keywords):
            run = functools.partial(self.inner, **keywords)
            return torch.utils.checkpoint.checkpoint(run, hidden_states, use_reentrant=True)

    model = build("nemotron", use_cache=False)
    for layer in model.model.layers:
        wrapper = Recomputed()
        wrapper.inner = layer.self_attn
        layer.self_attn = wrapper
    return model


def with_hook(register):
    model = build()
    register(model.model.layers[1].mlp.up_proj)
    return model


def with_mlp(function, places=("mlp", "input_layernorm")):
    """Returns a model whose blocks have layers that end with `function`, in several `places`.

    The function also gets a parameter of zeros."""

    class Mlp(torch.nn.Linear):
        def forward(self, hidden):
            return function(super().forward(hidden), self.zeros)

    model = build()
    for layer in model.model.layers:
        for place in places:
            setattr(layer, place, mlp := Mlp(32, 32))
            mlp.zeros = torch.nn.Parameter(torch.zeros(32))
    return model


class Attach(torch.autograd.Function):
    """Adds a loss to whichever loss follows from the hidden states."""

    @staticmethod
    def forward(_, hidden, loss):
        return hidden.clone()

    @staticmethod
    def backward(_, gradient):
        return gradient, torch.tensor(0.01)


class Router(torch.nn.Linear):
    """Balances four experts by a `loss`, an `attached` loss, a `count`, or a `capacity`."""

    def __init__(self, mode):
        super().__init__(32, 4)
        self.mode = mode
        self.experts = torch.nn.Linear(32, 4 * 32)
        self.register_buffer("count", torch.zeros(4))

    def forward(self, hidden):
        shares = super().forward(hidden).softmax(-1)
        chosen = functional.one_hot(shares.argmax(-1), 4)
        loss = (chosen.float().mean(1) * shares.mean(1)).sum()
        if self.mode == "capacity":  # The first step's sequences are too short to exceed it.
            chosen = chosen * (chosen.cumsum(1) <= 23)
        elif self.mode == "attached":
            shares = Attach.apply(shares, loss)
        elif self.mode == "loss" and torch.is_grad_enabled():
            side_losses.append(loss)
        elif self.mode == "count" and self.training:
            self.count.data += chosen.sum((0, 1))
        elif self.mode == "tokens":
            tokens["seen"] += hidden.size(1)
        return (self.experts(hidden).unflatten(-1, (4, 32)) * (shares * chosen)[..., None]).sum(-2)


def with_router(mode):
    model = build()
    model.model.layers[1].mlp = Router(mode)
    if mode == "capacity":  # All tokens want the first expert.
        model.model.layers[1].mlp.bias.data[0] = 9
    return model


class Normalize(torch.autograd.Function):
    """Mixes the tokens only in the backward pass."""

    @staticmethod
    def forward(_, hidden):
        return hidden.clone()

    @staticmethod
    def backward(_, gradient):
        return gradient - gradient.mean(1, keepdim=True)


def gemma(width=4, shared=2):
    """It has embeddings for each layer, and its last layers share the others' keys and values."""
    settings = {"layer_types": ["sliding_attention", "full_attention"] * 2, "num_hidden_layers": 4}
    settings |= {"head_dim": 8, "global_head_dim": 8, "vocab_size_per_layer_input": 67}
    settings |= {"hidden_size_per_layer_input": width, "num_kv_shared_layers": shared}
    model = build("gemma4_text", **settings)
    for layer in model.model.layers:  # With Gemma's factor of 1, attention magnifies rounding.
        layer.self_attn.scaling = 8**-0.5
    return model


def without_room(hidden, _):
    """A worker has room for its half of the longest sequence, and plain Python for all of it."""
    if hidden.size(1) > 12 and hidden.requires_grad and "HALF_THE_ROOM" in os.environ:
        raise torch.OutOfMemoryError
    return hidden


WINDOW = {"use_sliding_window": True, "sliding_window": 3, "max_window_layers": 1}
ROUTERS = "loss", "attached", "count", "capacity", "tokens"
LINEAR = {"layer_types": ["linear_attention", "full_attention"], "head_dim": 8}
LINEAR |= {"linear_key_head_dim": 4, "linear_value_head_dim": 4}
LINEAR |= {"linear_num_key_heads": 2, "linear_num_value_heads": 2}
MODELS = {
    "llama": build,
    "eager": lambda: build(attn_implementation="eager", tie_word_embeddings=True),
    "window": lambda: checkpointed(build("qwen3", **WINDOW)),
    "reentrant": lambda: checkpointed(build(), is_reentrant=True),
    "softcap": lambda: build("gemma2", attn_implementation="eager", final_logit_softcapping=2.0),
    "experts": lambda: build("qwen3_moe", output_router_logits=True, **EXPERTS),
    "lora": with_lora,
    "dropout": lambda: checkpointed(build(attention_dropout=0.3)),
    "biases": lambda: with_noise(build(attention_bias=True, mlp_bias=True)),
    "loaded": loaded,
    "deep": lambda: build(num_hidden_layers=4),
    "no_keywords": lambda: checkpointed(build("nemotron")),
    "no_keywords_reentrant": lambda: checkpointed(build("nemotron"), is_reentrant=True),
    "sinks": lambda: with_noise(build("gpt_oss", num_local_experts=4, num_experts_per_tok=2)),
    "gemma": gemma,
    "gemma_unshared": lambda: gemma(width=0, shared=0),
    "gemma_recomputed": lambda: checkpointed(gemma()),
    "late_positions": lambda: with_mlp(lambda x, _: x * (torch.arange(x.size(1)) < 999)[:, None]),
    "no_room": lambda: with_mlp(without_room),
    # One layer of some blocks needs all tokens.
    **{mode: functools.partial(with_router, mode) for mode in ROUTERS},
    "only_mixers": lambda: build("mamba"),
    "inner_reentrant": with_recomputed_attention,
    "looping_experts": lambda: build(
        "qwen3_moe", experts_implementation="eager", output_router_logits=True, **EXPERTS
    ),
    "backward_mixing": lambda: with_mlp(lambda x, _: Normalize.apply(x), places=["mlp"]),
    "convolution": lambda: checkpointed(build("lfm2", full_attn_idxs=[0])),
    "linear_attention": lambda: checkpointed(build("qwen3_5_text", **LINEAR), is_reentrant=True),
    "one_shift": lambda: with_mlp(lambda x, zeros: x + zeros * x.roll(1, 1), places=["mlp"]),
    # Tensor parallelism cannot cut these models.
    "fused": lambda: build("phi3", pad_token_id=0),
    "wrong_plan": with_wrong_plan,
    # This model is refused.
    "one_head": lambda: build(num_key_value_heads=1),
    # Some blocks need all tokens.
    "zero_shift": lambda: with_mlp(lambda hidden, zeros: hidden + zeros * hidden.roll(1, 1)),
    "drop_path": lambda: with_mlp(lambda x, _: x * (torch.rand(len(x), 1, 1) < 1)),
    "by_length": lambda: with_mlp(lambda hidden, _: hidden * hidden.size(1)),
    "module_hook": lambda: with_hook(lambda x: x.register_forward_hook(lambda _, __, y: y.flip(1))),
    "parameter_hook": lambda: with_hook(lambda x: x.weight.register_hook(torch.tanh)),
}
CASES |= {name: (make, standard) for name, make in MODELS.items()}


@case()
def padding(model, ids):
    mask = torch.ones_like(ids)
    mask[0, :2] = mask[1, ids.size(1) // 2 :] = 0
    labels = ids.masked_fill(mask * mask.roll(1, 1) == 0, -100)
    return model(input_ids=ids, attention_mask=mask, labels=labels).loss


@case()
def first_probe(model, ids):
    """Only the first microbatch runs the model in both of its modes."""
    if ids.size(1) == 23:
        with torch.no_grad():
            model.eval()(input_ids=ids)
        model.train().gradient_checkpointing_enable({"use_reentrant": False})
    return standard(model, ids)


@case()
def packing(model, ids):
    ids = ids.view(1, -1)
    positions = torch.arange(ids.size(1))[None] % 5
    return model(input_ids=ids, position_ids=positions, labels=ids, use_cache=False).loss


@case()
def autocast(model, ids):
    with torch.autocast("cpu"):
        return standard(model, ids)


@case()
def own_loss(model, ids):
    """It reads every output, changes the logits in place, and uses a block's weight."""
    output = model(input_ids=ids, output_hidden_states=True)
    output.logits[:, 1::2] *= 0.5
    loss = functional.cross_entropy(output.logits.transpose(1, 2), ids.flip(1))
    loss += sum(each.cumsum(1).square().mean() for each in output.hidden_states) / 100
    return loss + model.model.layers[0].mlp.up_proj.weight.square().mean()


@case()
def some_whole(model, ids):
    """Only one microbatch of a step uses all of a matrix that the others split."""
    weight = model.model.layers[1].mlp.down_proj.weight
    return standard(model, ids) + (weight.square().sum() if ids.size(1) == 12 else 0)


@case()
def block_hook(model, ids):
    with model.model.layers[0].register_forward_hook(lambda _, __, output: output.flip(1)):
        return standard(model, ids)


@case()
def adversarial(model, ids):
    embeddings = model.get_input_embeddings()(ids)
    (gradient,) = torch.autograd.grad(model(inputs_embeds=embeddings, labels=ids).loss, embeddings)
    return model(inputs_embeds=embeddings + gradient, labels=ids).loss


@case()
def prefix_cache(model, ids):
    cache = model(input_ids=ids[:, :-2], use_cache=True).cache
    return model(input_ids=ids[:, -2:], labels=ids[:, -2:], cache=cache).loss


@case()
def default_cache(model, ids):
    cache = model(input_ids=ids[:, :-2]).cache
    return model(input_ids=ids[:, -2:], labels=ids[:, -2:], cache=cache).loss


@case(MODELS["eager"])
def attentions(model, ids):
    return model(input_ids=ids, output_attentions=True).attentions[0].square().sum()


@case()
def parameter_gradient(model, ids):
    return torch.autograd.grad(standard(model, ids), model.lm_head.weight)[0].sum()


@case()
def other_data(model, ids):
    noise = torch.tensor(list(os.urandom(ids.size(1))))
    return standard(model, (ids + noise) % 67)


def count_traffic():
    """Logs the bytes of activations that this worker sends, its negotiations and its windows."""
    from teson.launch.splitting.group import SplitGroup
    from teson.launch.tensor.shard_group import ShardGroup

    all_to_all, negotiate = SplitGroup.all_to_all, ShardGroup._exchange_requests

    def send(ranks, pairs):
        pairs = list(pairs)
        sent = (x for sources, _ in pairs for peer, x in enumerate(sources) if peer != ranks.rank)
        os.write(1, f"SENT {sum(each.nbytes for each in sent)}\n".encode())
        all_to_all(ranks, pairs)

    def ask(*arguments):
        os.write(1, b"NEGOTIATION\n")
        return negotiate(*arguments)

    def gather(group, parts):
        os.write(1, f"WINDOW {len(parts)}\n".encode())
        return request(group, parts)

    request = ShardGroup.request
    SplitGroup.all_to_all, ShardGroup._exchange_requests, ShardGroup.request = send, ask, gather


def count_exchanges(graph, examples):
    print("compiled exchanges:", graph.print_readable(print_output=False).count("teson.exchange"))
    return torch._dynamo.lookup_backend(BACKEND)(graph, examples)


def train(name):
    model_name, _, loss_name = name.partition("+")
    make, loss_of = CASES[model_name][0], CASES[loss_name or model_name][1]
    model = job.shard(make().to(job.device))
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    values = []
    job.keep(model=model, optimizer=optimizer, values=values)
    options = {"backend": count_exchanges, "fullgraph": True, "dynamic": not ONE_LENGTH}
    forward = torch.compile(model, **options) if BACKEND else model

    def backward(ids):
        try:
            loss = loss_of(forward, ids.to(job.device))
        except teson.launch.Refusal as refusal:  # One job then shows all refusals.
            return str(refusal)
        print(f"microbatch of {ids.size(1)} in {name}", flush=True)
        loss.backward()
        return loss.item()

    @torch.no_grad()
    def evaluate(ids):
        ids = ids.to(job.device)
        output = model.eval()(input_ids=ids, labels=ids)
        tokens = model.generate(input_ids=ids, max_new_tokens=2, do_sample=False)
        return output.loss, output.logits, tokens

    for step in job.steps(range(STEPS)):
        generator = torch.Generator().manual_seed(step)
        lengths = (23 + step, 12, 5 if "cache" in name else 3)
        lengths = (23,) * 3 if ONE_LENGTH else lengths
        batches = [torch.randint(3, 67, (2, length), generator=generator) for length in lengths]
        values += job.accumulate(backward, batches)
        if isinstance(values[0], str):
            return values[0]
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    evaluated = job.map(evaluate, [torch.arange(3, 17)[None], torch.arange(20, 29)[None]])
    evaluated = [[each.cpu() for each in tensors] for tensors in evaluated]
    values.append(tokens["seen"])
    return values, evaluated, {name: each.cpu() for name, each in model.state_dict().items()}


if "COUNTS" in os.environ:
    count_traffic()
results = {name: train(name) for name in sys.argv[2:]}
job.once(lambda: torch.save(results, sys.argv[1]))
