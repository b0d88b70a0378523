"""Modules that the compiler gets wrong, and modules that change their own state.

`python checked_models.py` tries many in one process; checked_test.py trains some.
"""

import copy
import ctypes
import itertools
import os
import sys
import types

import torch
import torch.nn.functional as F
from torch import nn

MATCH = "match eager PyTorch's"


def batch(step, lane, microbatch):
    x = torch.randn(4, 8, generator=torch.Generator().manual_seed(step))
    return x, -x


def batch_3_raises(step, lane, microbatch):
    if step == 2:
        raise ValueError("cannot decode the image")
    return batch(step, lane, microbatch)


def from_an_iterator(step, lane, microbatch, steps=itertools.count()):  # noqa: B008
    return batch(next(steps), lane, microbatch)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8))
        self.teacher = copy.deepcopy(self.layers[0]).requires_grad_(False)
        self.set_up()

    def set_up(self):
        pass

    def middle(self, x):
        return x

    def forward(self, x, y):
        return F.mse_loss(self.layers[1](self.middle(self.layers[0](x) + self.teacher(x))), y)


def variant(middle=Net.middle, **parts):
    def set_up(self):
        for name, make in parts.items():
            setattr(self, name, make())

    return type("Variant", (Net,), {"middle": middle, "set_up": set_up})


def with_wrong_gradient(x, by=0.01):
    return x + by * (x - x.detach()) if torch.compiler.is_exporting() else x


class Planted(Net):
    """The difference lies behind a matrix of zeros, as LoRA's B."""

    def set_up(self):
        self.a, self.b = nn.Parameter(torch.randn(8, 2)), nn.Parameter(torch.zeros(2, 8))

    def middle(self, x):
        return x + x.detach() @ with_wrong_gradient(self.a) @ self.b


class CrashesInTheCheck(Net):
    def middle(self, x):
        if (
            "teson.training.models.export.prepare" in sys.modules
            and not torch.compiler.is_exporting()
        ):
            os.kill(os.getpid(), 9)
        return x


class ChangesLater(Net):
    """Only a change of the student's weight makes the teacher follow."""

    def middle(self, x):
        student, teacher = self.layers[0].weight, self.teacher.weight
        if not torch.equal(student, teacher):
            teacher.data.lerp_(student.data, 0.1)
        return x


class BufferTeacher(nn.Module):
    """The recipe of docs/guides/own_model.md."""

    def __init__(self):
        super().__init__()
        self.student = nn.Linear(8, 8)
        self.teacher = copy.deepcopy(self.student)
        for part in self.teacher.modules():
            for name, weight in list(part.named_parameters(recurse=False)):
                delattr(part, name)
                part.register_buffer(name, weight.detach())

    def forward(self, x, y):
        with torch.no_grad():
            if self.training:
                for name, weight in self.student.named_parameters():
                    average = self.teacher.get_buffer(name)
                    average.lerp_(weight.to(average.dtype), 0.1)
            target = self.teacher(x)
        output = self.student(x)
        return F.mse_loss(output, y) + F.mse_loss(output, target)


def assert_teacher_of_pytorch(*runs):
    import teson

    torch.manual_seed(1)
    expected = BufferTeacher()
    optimizer = torch.optim.SGD(expected.parameters(), lr=0.1)
    for step in range(6):
        optimizer.zero_grad()
        expected(*batch(step, 0, 0)).backward()
        optimizer.step()
    for run in runs:
        teson.load(run, found := BufferTeacher())
        torch.testing.assert_close(found.state_dict(), expected.state_dict())


class Gain(Net):
    """A gain of 0 has an infinite gradient."""

    def set_up(self):
        self.gain = nn.Parameter(torch.full((8,), float(os.environ["GAIN"])))

    def middle(self, x):
        return x * self.gain.sqrt()


def outcome(module, batch=batch, **options):
    from in_process import choose_route

    found = choose_route(module, batch, **options)
    return f"{found['route']}: {found['reason'] or found['checked']}"


def expect(words, module, **options):
    found = outcome(module, **options)
    assert all(part in found for part in words.split("…")), (words, found)


def routed(self, x):
    """Experts 0 and 1 tie, and the graph rounds the tie the other way."""
    rounding = 1e-7 if torch.compiler.is_exporting() else -1e-7
    scores = self.scores + torch.tensor([rounding, 0])
    return x * self.experts.index_select(0, scores.argmax()[None])


def differences_take_hooks_and_rounding_does_not():
    expect("hooks: the compiled gradient of a differs from eager PyTorch's by 1 %", Planted)
    bf16 = {"train.compute": "bf16"}
    wrong = variant(lambda s, x: with_wrong_gradient(x, by=0.3))
    expect("hooks: the compiled gradient of layers.0.weight differs", wrong, settings=bf16)
    ordinary = variant(
        lambda s, x: s.norm(F.dropout(x, 0.5) + torch.randn_like(x)),
        norm=lambda: nn.BatchNorm1d(8),
        unused=lambda: nn.Linear(2, 2),
    )
    expect(MATCH, ordinary, settings={**bf16, "train.device": "cuda"})
    scores, experts = (lambda: nn.Parameter(torch.ones(2))), lambda: nn.Parameter(torch.randn(2, 8))
    expect(MATCH, variant(routed, scores=scores, experts=experts))
    crash = {"command": ["sh", "-c", "kill -SEGV $$"]}
    expect("hooks: the compiled pass fails: teson-worker ends with status -11", Net, check=crash)


class Peaked(nn.Module):
    """libtorch's softmax loses some of the small terms. Ours takes up to 2^18 classes."""

    def __init__(self, classes):
        super().__init__()
        self.logits = nn.Parameter(torch.cat([torch.zeros(1), torch.full((classes - 1,), -17.0)]))

    def forward(self, x, _):
        return F.cross_entropy(self.logits + x[:, :1], torch.ones(4, dtype=torch.long))


def either_rounding_of_a_large_softmax_matches():
    for classes in (1 << 18, (1 << 18) + 8):
        expect(MATCH, lambda classes=classes: Peaked(classes))


class Tokens(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.head = nn.Embedding(32, 64), nn.Linear(64, 32)

    def forward(self, inputs, targets, position_ids):
        x = self.embed(inputs) * position_ids[..., None].cos()
        return F.cross_entropy(self.head(x).flatten(0, 1), targets.flatten())


def what_does_not_fit_is_shortened_or_not_compared():
    expect("compiler: not compared…GB in one process", Net, check={"memory": 1000})
    places = torch.arange(4 * 1025)
    check = {"tokens": (places % 31).tolist(), "positions": (places % 205).tolist(), "memory": 4e6}
    options = {"settings": {"batch.sequence_length": 1024}, "check": check, "packed": True}
    expect(f"on the first 256 tokens {MATCH}", Tokens, batch=None, **options)


def changing(change):
    def middle(self, x):
        with torch.no_grad():
            change(self)
        return x

    return variant(middle)


def every_change_of_a_parameter_is_refused():
    from teson.training.models.mutation import ParameterWatch, StateChanged

    changes = [
        lambda s: s.teacher.weight.mul_(1),
        lambda s: s.teacher.weight.data.lerp_(s.layers[0].weight.data, 0.1),
        lambda s: s.teacher.weight[1].data.zero_(),
        lambda s: s.teacher.weight.data.clamp_(max=0),
        lambda s: torch.add(s.teacher.weight, 1, out=s.teacher.weight.data),
        lambda s: torch._foreach_add_([s.teacher.weight.data], 1),
        lambda s: setattr(s.teacher.weight, "data", s.teacher.weight * 2),
        lambda s: setattr(s.teacher, "weight", nn.Parameter(s.teacher.weight * 2)),
        lambda s: setattr(s, "teacher", nn.Linear(8, 8)),
        lambda s: s.teacher.load_state_dict(s.layers[0].state_dict()),
        lambda s: F.embedding(torch.tensor([7]), s.teacher.weight, max_norm=0.1),
        lambda s: ctypes.memset(s.teacher.weight.data_ptr(), 1, 4),  # as through NumPy
    ]
    for number, change in enumerate(changes):
        module = changing(change)()
        try:
            with ParameterWatch(module, samples=True).watching():
                module(*batch(0, 0, 0))
            raise AssertionError(f"change {number} is not found")
        except StateChanged as error:
            assert "changes the parameter teacher.weight" in str(error), error
        # The compiler's route refuses it, or leaves that to hooks.
        try:
            expect("hooks", changing(change))
        except StateChanged as error:
            assert "changes the parameter teacher.weight" in str(error), error
    harmless = changing(lambda s: s.teacher.weight.data.clamp_(-120, 120))
    with ParameterWatch(module := harmless(), samples=True).watching():
        module(*batch(0, 0, 0))
    expect("hooks", harmless)


def hidden_counters_take_hooks():
    """A graph would never reach the step at which a change begins."""

    def on_object(self):
        self.state.calls += 1

    def on_class(self):
        type(self).calls = getattr(self, "calls", 0) + 1

    for count, state in (
        (on_object, lambda: types.SimpleNamespace(calls=0)),
        (on_class, int),
        (lambda s: next(s.state), itertools.count),
    ):
        counting = variant(lambda s, x, count=count: (count(s), x)[1], state=state)
        expect("hooks: forward changes…state", counting)


def only_a_change_of_a_buffers_values_is_refused():
    from teson.training.models.mutation import (
        ConstantBuffer,
        ParameterWatch,
        StateChanged,
        buffers_of,
    )

    for write in (
        lambda s, value: s.table.copy_(value),
        lambda s, value: s.table.data.copy_(value),
        lambda s, value: setattr(s, "table", value),
        lambda s, value: setattr(s.table, "data", value),
    ):
        module = Net()
        module.register_buffer("table", torch.ones(3))
        constant, refused = ConstantBuffer(*buffers_of(module)), []
        for number in (1, 1, 2):
            with (watch := ParameterWatch(module)).watching():
                write(module, torch.full((3,), float(number)))
            try:
                constant.check(watch.exposed, training=True)
            except StateChanged:
                refused.append(number)
        assert refused == [2], refused


if __name__ == "__main__":
    differences_take_hooks_and_rounding_does_not()
    either_rounding_of_a_large_softmax_matches()
    what_does_not_fit_is_shortened_or_not_compared()
    every_change_of_a_parameter_is_refused()
    hidden_counters_take_hooks()
    only_a_change_of_a_buffers_values_is_refused()
