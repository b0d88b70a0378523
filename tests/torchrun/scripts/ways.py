"""A torchrun script in many styles, which arguments of the form NAME=VALUE choose.

Without a `mistake`, each resumes exactly. With KILL=STEP:MOMENT,…, a rank dies once at each.
"""

import copy
import hashlib
import io
import os
import pickle
import signal
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import numpy
import safetensors.torch
import torch
import torch.distributed as dist
from torch import nn

DEFAULTS = dict(
    step="adamw",
    prelude="none",
    writer="torch",
    layout="last",
    resume="itself",
    exit="return",
    mistake="none",
    spawn="",
    load="",
)
way = SimpleNamespace(**DEFAULTS | dict(word.split("=") for word in sys.argv[1:]))
STEPS = 30
EVERY = 5
OUT = Path("out")


class Learner:
    def __init__(self, layers):
        self.net = nn.Sequential(*(nn.Linear(12, 12) for _ in range(layers)))
        self.weights = list(self.net.parameters())
        if way.step == "masters":
            self.weights = [each.detach().clone() for each in self.weights]
        self.optimizers = []
        if way.step != "by_hand":
            groups = [{"params": self.weights[:4]}, {"params": self.weights[4:]}]
            self.optimizers.append(torch.optim.AdamW(groups, 0.01))
        if way.step == "phases":
            self.optimizers.append(torch.optim.SGD(self.weights, 0.01, momentum=0.9))
        self.scaler = torch.amp.GradScaler("cpu", enabled=way.step == "scaler")

    def backward(self, step):
        generator = torch.Generator().manual_seed(2 * step + dist.get_rank())
        x = torch.randn(4, 12, generator=generator)
        loss = self.scaler.scale((self.net(x) - x).square().mean())
        self.net.zero_grad()
        if way.step in ("grad", "masters"):
            gradients = torch.autograd.grad(loss, self.net.parameters())
        else:
            loss.backward()
            gradients = [each.grad for each in self.weights]
        dist.all_reduce(flat := torch.cat([each.flatten() for each in gradients]))
        for weight, part in zip(self.weights, flat.split([w.numel() for w in self.weights])):
            weight.grad = part.view_as(weight)

    def train(self, step):
        self.backward(step)
        if way.step == "by_hand":
            for weight in self.weights:
                weight.data -= 0.1 * weight.grad
        elif way.step == "groups":  # as DeepSpeed does
            (optimizer,) = self.optimizers
            for group in (groups := optimizer.param_groups):
                optimizer.param_groups = [group]
                optimizer.step()
            optimizer.param_groups = groups
        else:
            self.scaler.step(self.optimizers[0 if step <= 12 else -1])
            self.scaler.update()
        for parameter, weight in zip(self.net.parameters(), self.weights):
            parameter.data.copy_(weight.clamp(-0.25, 0.25) if way.step == "clamped" else weight)

    def state(self):
        state = {f"net/{name}": value for name, value in self.net.state_dict().items()}
        for number, optimizer in enumerate(self.optimizers):
            for index, values in optimizer.state_dict()["state"].items():
                state |= {f"{number}/{index}/{name}": value for name, value in values.items()}
        return copy.deepcopy(state)

    def load(self, state, mistake="none"):
        weights = part_of(state, "net")
        if mistake == "lost_head":
            weights[f"{len(self.net) - 1}.weight"].zero_()
        if mistake == "rounded":
            weights = {name: value.half() for name, value in weights.items()}
        if mistake == "averaged":
            weights = {name: value * 0.99 for name, value in weights.items()}
        if mistake != "no_weights":
            self.net.load_state_dict(weights)
        for parameter, weight in zip(self.net.parameters(), self.weights):
            weight.data.copy_(parameter)
        for number, optimizer in enumerate([] if mistake == "no_optimizer" else self.optimizers):
            optimizer.state.clear()
            for index, weight in enumerate(self.weights):
                if values := part_of(state, f"{number}/{index}"):
                    optimizer.state[weight] = values


def part_of(state, prefix):
    names = [name for name in state if name.startswith(f"{prefix}/")]
    return {name.removeprefix(f"{prefix}/"): state[name].clone() for name in names}


def write(state, path):
    if way.writer in ("torch", "thread"):
        torch.save(state, path)
    elif way.writer == "renamed":
        torch.save(state, "unfinished")
        os.replace("unfinished", path)
    elif way.writer == "buffer":
        torch.save(state, buffer := io.BytesIO())
        path.write_bytes(buffer.getvalue())
    elif way.writer == "safetensors":
        safetensors.torch.save_file(state, path)
    elif way.writer == "program":
        subprocess.run(["dd", f"of={path}", "status=none"], input=safetensors.torch.save(state))
    else:
        with path.open("wb") as file:
            if way.writer == "numpy":
                numpy.savez(file, **{name: value.numpy() for name, value in state.items()})
            else:
                {"handle": torch.save, "pickle": pickle.dump}[way.writer](state, file)


def read(path):
    if way.writer in ("safetensors", "program"):
        return safetensors.torch.load(path.read_bytes())
    if way.writer == "numpy":
        return {name: torch.tensor(value) for name, value in numpy.load(path).items()}
    return pickle.loads(path.read_bytes()) if way.writer == "pickle" else torch.load(path)


def file_of(place):
    return place / "state" if way.layout == "folders" else place


def checkpoints():
    return sorted((each for each in OUT.iterdir() if each.name != "metrics"), key=str)


def die_if_due(step, moment, rank=1, damage=lambda: None):
    mark = Path(f"killed_{step}")
    if f"{step}:{moment}" not in os.environ.get("KILL", "").split(","):
        return
    dist.barrier()
    if dist.get_rank() == rank and not mark.exists():
        damage()
        newest = [file_of(each).read_bytes() for each in checkpoints()[-1:]]
        mark.write_bytes(b"".join(newest))
        os.kill(os.getpid(), signal.SIGKILL)
    dist.barrier()


def save(learners, step):
    """Returns a function that waits for it."""
    place = OUT / ("last" if way.layout == "last" else f"step_{step:02}")
    thread = None
    if way.layout == "folders":
        place.mkdir(exist_ok=True)
    if dist.get_rank() == 0:
        state = {"step": torch.tensor(step)}
        for number, learner in enumerate(learners):
            state |= {f"{number}/{name}": value for name, value in learner.state().items()}
        if way.writer == "thread":
            (thread := threading.Thread(target=write, args=[state, file_of(place)])).start()
        else:
            write(state, file_of(place))
    die_if_due(step, "torn", rank=0, damage=lambda: os.truncate(file_of(place), 1000))
    die_if_due(step, "between_files")
    if way.layout == "folders":
        (place / f"rank_{dist.get_rank()}").write_text(str(step))
    if way.layout == "rotated" and dist.get_rank() == 0:
        (OUT / f"step_{step - 2 * EVERY:02}").unlink(missing_ok=True)
    return thread.join if thread else lambda: None


def resume(learners):
    if way.mistake == "starts_over" or not (checkpoints() if way.resume == "itself" else way.load):
        return 0
    place = Path(way.load) if way.resume == "pattern" else checkpoints()[-1]
    if way.resume == "number":
        place = OUT / f"step_{int(way.load):02}"
    if way.layout == "folders":
        (place / f"rank_{dist.get_rank()}").read_text()
    state = read(file_of(place))
    for number, learner in enumerate(learners):
        if way.mistake != "rank_0_only" or dist.get_rank() == 0:
            is_last = learner is learners[-1]
            learner.load(part_of(state, number), way.mistake if is_last else "none")
    return int(state["step"])


def prelude(learners):
    for learner in learners:
        if way.prelude == "dry_run":
            learner.backward(step=99)
    if way.prelude == "warm_up":
        initial = [learner.state() for learner in learners]
        for learner in learners * 2:
            learner.train(step=0)
        for learner, state in zip(learners, initial):
            learner.load(state)
    if way.prelude == "stage":
        teacher = Learner(layers=4)
        for step in range(3):
            teacher.train(step)
        if dist.get_rank() == 0:
            torch.save(teacher.net.state_dict(), "teacher")


def digest(state):
    data = b"".join(state[name].numpy().tobytes() for name in sorted(state))
    return hashlib.sha256(data).hexdigest()


def main(rank=None, store=None):
    given = dict(init_method=store, rank=rank, world_size=2) if store else {}
    dist.init_process_group("gloo", **given)
    OUT.mkdir(exist_ok=True)
    torch.manual_seed(0)
    learners = [Learner(layers=10), *([Learner(layers=3)] if way.step == "two_models" else [])]
    prelude(learners)
    first = resume(learners)
    last = min(STEPS, (first // 15 + 1) * 15) if way.exit == "slices" else STEPS
    waits = []
    for step in range(first + 1, last + 1):
        for learner in learners:
            learner.train(step)
        while waits:
            waits.pop()()
        if step % 3 == 0 and dist.get_rank() == 0:
            torch.save({"accuracy": 0.5}, OUT / "metrics")
        if step % EVERY == 0:
            waits.append(save(learners, step))
        die_if_due(step, "after")
        die_if_due(step, "damaged", damage=lambda: os.truncate(file_of(checkpoints()[-1]), 1000))
    while waits:
        waits.pop()()
    dist.barrier()
    result = [digest(learner.state()) for learner in learners]
    result += [digest(read(file_of(each))) for each in checkpoints()]
    result += sorted(map(str, OUT.rglob("*")))
    Path(f"result_{dist.get_rank()}").write_text("\n".join(result))
    dist.barrier()
    if way.exit == "abrupt":
        os._exit(0)
    dist.destroy_process_group()


if __name__ == "__main__" and way.spawn:
    store = f"file://{os.getcwd()}/store_{os.getpid()}"
    torch.multiprocessing.start_processes(main, (store,), nprocs=2, start_method=way.spawn)
elif __name__ == "__main__":
    main()
