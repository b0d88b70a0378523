"""A script for `teson launch`: trains, evaluates and generates with mixtures of experts.

Arguments: a file for the results, and cases such as "mixtral" or "gpt_oss+bf16+checkpointed". All
but "traffic" must depend on neither the shards nor the degree of expert parallelism.
"""

import collections
import copy
import hashlib
import json
import os
import pathlib
import signal
import sys

import torch

import teson
from teson.launch.tensor.shard_group import ShardGroup
from teson.moe.dispatcher import Dispatcher

sys.path.append(str(pathlib.Path(__file__).parents[2] / "support/models"))
import expert_models

job = teson.join()
# The counts differ between workers. In a global, they would be state of the microbatches.
Dispatcher.traffic = collections.Counter()
STEPS = int(os.environ.get("STEPS", "3"))


def watch(cls, name, note):
    method = getattr(cls, name)
    setattr(cls, name, lambda self, *given: (note(self, *given), method(self, *given))[1])


def note_gather(group, part, _):
    is_sliced = len(group.storages[part.number].owners) > 1
    is_counted = group.in_wave or "training" in Dispatcher.traffic
    Dispatcher.traffic["gathers"] += is_sliced and is_counted


def note_answer(dispatcher, request, peer, *_):
    """With KILL, one worker dies with its peer's tokens in hand, in a backward pass."""
    Dispatcher.traffic["answers"] += peer != dispatcher.rank
    is_due = Dispatcher.traffic["answers"] > 20
    if os.environ.get("KILL") and is_due and request.trained and dispatcher.rank:
        try:
            pathlib.Path(os.environ["KILL"]).touch(exist_ok=False)
        except FileExistsError:
            return
        os.kill(os.getpid(), signal.SIGKILL)


watch(ShardGroup, "_make_room", note_gather)
watch(Dispatcher, "_answer", note_answer)


def rows_of(step):
    """One token leaves most experts idle, and the last wave is short."""
    generator = torch.Generator().manual_seed(step)
    return [torch.randint(1, 512, (1, n), generator=generator) for n in (61, 37, 2, 50, 9, 23, 5)]


def build(name, options):
    torch.manual_seed(1)
    model = getattr(expert_models, name)().train()
    if "bf16" in options:
        model.to(torch.bfloat16)
    if options & {"checkpointed", "reentrant"}:
        model.gradient_checkpointing_enable({"use_reentrant": "reentrant" in options})
    if options & {"lora", "lora_experts"}:
        import peft

        experts = ["mlp.experts.down_proj"] if "lora_experts" in options else None
        lora = peft.LoraConfig(
            r=4, target_modules=["q_proj"], target_parameters=experts, init_lora_weights=False
        )
        model = peft.get_peft_model(model, lora)
    return model.to(job.device)


def loss_of(model, ids, options):
    ids = ids.to(job.device)
    with torch.autocast(job.device.type, torch.bfloat16, enabled="autocast" in options):
        loss = model(ids, labels=ids, use_cache=False).loss
        # Workers are then at different layers, and in different passes.
        for shift in range(1, ids.numel() % 3 + 1) if "uneven" in options else ():
            loss = loss + model(ids.roll(shift), labels=ids, use_cache=False).loss
    if "penalty" in options:
        loss = loss + model.model.layers[0].mlp.experts.down_proj.square().sum()
    return loss


def gradient_error(model, name, options):
    """Against transformers' own loop over the experts."""
    plain = build(name, options)
    plain.set_experts_implementation("eager")
    for ids in rows_of(0):
        loss_of(plain, ids, options).backward()
    pairs = [(a.grad, b.grad) for a, b in zip(model.parameters(), plain.parameters())]
    ours, theirs = (torch.cat([g.flatten() for g in s if g is not None]) for s in zip(*pairs))
    return float((ours - theirs).norm() / theirs.norm())


def run(name, *given):
    options, found = set(given), {"losses": []}
    model = job.shard(build(name, options))
    average = copy.deepcopy(model).requires_grad_(False)
    trained = [each for each in model.parameters() if each.requires_grad]
    kind = {"fused": {"fused": True}, "foreach": {"foreach": True}}
    rate = 0 if "still" in options else 1e-2
    optimizer = torch.optim.AdamW(trained, rate, **next((kind[k] for k in options & {*kind}), {}))
    if "adafactor" in options:
        optimizer = torch.optim.Adafactor(trained)
    job.keep(model=model, average=average, optimizer=optimizer, found=found)

    def train(ids):
        loss = loss_of(model, ids, options)
        loss.backward()
        return loss.item()

    def evaluate(ids):
        with torch.inference_mode():
            text = model.eval().generate(ids.to(job.device), max_new_tokens=1 + ids.numel() % 7)
            return text.tolist(), loss_of(average.eval(), ids, options).item()

    Dispatcher.traffic["gathers"] = 0
    for step in job.steps(range(STEPS)):
        found["losses"] += job.accumulate(train, rows_of(step), overlap="late" not in options)
        if step == 0 and "compared" in options:
            gathers = Dispatcher.traffic["gathers"]
            found["error"] = job.once(lambda: gradient_error(model, name, options))
            Dispatcher.traffic["gathers"] = gathers
        Dispatcher.traffic["training"] = 1
        found["losses"].append(float(torch.nn.utils.clip_grad_norm_(trained, 1.0)))
        optimizer.step()
        optimizer.zero_grad()
        with torch.no_grad():
            for mean, weight in zip(average.parameters(), model.parameters()):
                mean.lerp_(weight, 0.5)
        del Dispatcher.traffic["training"]
    found["evaluated"] = job.map(evaluate, rows_of(STEPS)[:3])
    seen = job.once(lambda: dict(Dispatcher.traffic))
    sha = hashlib.sha256()
    for tensor in (*model.state_dict().values(), *average.state_dict().values()):
        sha.update(tensor.float().cpu().numpy().tobytes())
    biases = [each.tolist() for key, each in model.named_buffers() if key.endswith("_bias")]
    return found | {"sha": sha.hexdigest(), "biases": biases, "traffic": seen}


job.keep(results=(results := {}))
for case in sys.argv[2:]:
    results[case] = run(*case.split("+"))
job.once(lambda: pathlib.Path(sys.argv[1]).write_text(json.dumps(results)))
