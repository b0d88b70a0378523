"""`python export_cases.py`: what the export refuses, rewrites and defers, without a run."""

import collections
import json
import math
import pathlib
import random
import resource
from unittest import mock

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

from teson.common.problems import InputError
from teson.training.models.deferred import build_deferred
from teson.training.models.export import verify
from teson.training.models.export.prepare import prepare

LENGTH = 8
SETTINGS = {
    "model.module": "__main__:Case",
    "model.averaged": [],
    "train.route": "auto",
    "train.seed": 1,
    "batch.sequences": 8,
    "batch.sequence_length": LENGTH,
}
calls = 0


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.head = nn.Embedding(32, 8), nn.Linear(8, 32)
        self.passes, self.memory, self.schedule = 0, None, {"step": 0}
        self.register_buffer("running_mean", torch.zeros(()))
        self.set_up()

    def set_up(self):
        pass

    def forward(self, inputs, targets, position_ids=None):
        x = self.middle(self.embed(inputs), inputs, position_ids)
        return F.cross_entropy(self.head(x).flatten(0, 1), targets.flatten())

    def middle(self, x, inputs, positions):
        return x


def export(packed=False, resumes=False, **methods):
    globals()["Case"] = type("Case", (Net,), methods)
    settings = collections.defaultdict(lambda: None, SETTINGS)
    request = dict.fromkeys(["keeps_base", "last_rows", "obstacle"]) | {"resumes": resumes}
    return prepare({**request, "settings": settings, "folder": "model", "packed": packed})


def stored(name):
    return json.loads(pathlib.Path("model", name).read_text())


class Rounds(torch.autograd.Function):
    forward = staticmethod(lambda context, x: x.round())
    backward = staticmethod(lambda context, gradient: gradient)


def count_in_attribute(self, x, *_):
    self.passes += 1
    return x * min(self.passes, 1)


def count_in_global(self, x, *_):
    global calls
    calls += 1
    return x


def replace_buffer(self, x, *_):
    self.running_mean = 0.9 * self.running_mean + 0.1 * x.detach().mean()
    return x


def compress_saved(self, x, *_):
    with torch.autograd.graph.saved_tensors_hooks(lambda t: t.half(), lambda t: t.float()):
        return x * x


def autocast_inside(self, x, *_):
    with torch.autocast("cpu"):
        return (x @ self.head.weight[:8]).float()


def what_a_graph_would_lose_takes_hooks():
    middles = {
        "the autograd.Function Rounds": lambda s, x, *_: Rounds.apply(x),
        "registers a gradient hook": lambda s, x, *_: (x.register_hook(torch.neg), x)[1],
        "grad_fn": lambda s, x, *_: (x.grad_fn.register_prehook(tuple), x)[1],
        "a backward pass of its own": lambda s, x, *_: torch.autograd.grad(x.sum(), x)[0],
        "hooks on saved tensors": compress_saved,
        "forward changes passes": count_in_attribute,
        "forward changes __main__.calls": count_in_global,
        "Python's random": lambda s, x, *_: x * random.random(),
        "the values in a tensor (": lambda s, x, *_: x if x.sum() > 0 else -x,
        "the values in a tensor": lambda s, x, *_: x + x[x > 0].sum(),
        "enables autocast": autocast_inside,
        "inference_mode": lambda s, x, *_: x * torch.inference_mode()(torch.sin)(x).clone(),
        "requires_grad": lambda s, x, *_: (s.head.requires_grad_(False), x)[1],
        "forward changes memory": lambda s, x, *_: (setattr(s, "memory", x.detach()), x)[1],
        "forward changes running_mean": replace_buffer,
        "forward changes schedule": lambda s, x, *_: (s.schedule.update(step=1), x)[1],
    }
    set_ups = {
        "head.weight has a gradient hook": lambda s: s.head.weight.register_hook(torch.neg),
        "head has a backward hook": lambda s: s.head.register_full_backward_hook(print),
        "torch.float64": lambda s: s.double(),
    }
    for name, cases in (("middle", middles), ("set_up", set_ups)):
        for reason, method in cases.items():
            found = export(**{name: method})
            assert found["route"] == "hooks" and reason in found["reason"], (reason, found)
    found = export(
        set_up=lambda s: setattr(s, "last", torch.ones(())),
        middle=lambda s, x, *_: (x * s.last, setattr(s, "last", x.detach().mean()))[0],
    )
    assert "forward changes last" in found["reason"], found
    found = export(
        set_up=lambda s: setattr(s, "view", s.head.weight.detach()[0]),
        middle=lambda s, x, *_: x * s.view,
    )
    assert "view is made of a parameter" in found["reason"], found


def weights_tied_through_their_data_are_refused():
    try:
        export(set_up=lambda s: setattr(s.head.weight, "data", s.embed.weight.data))
    except InputError as error:
        assert "share memory, but are two parameters" in str(error), error
    else:
        raise AssertionError("it was accepted")


def a_damaged_record_of_the_model_is_named():
    export()
    pathlib.Path("model", "model.json").write_text('{"format": 1, "rou')
    try:
        export(resumes=True)
    except InputError as error:
        assert "'model/model.json' is damaged" in str(error), error
    else:
        raise AssertionError("it was accepted")


def activation_checkpointing_becomes_recomputation():
    for reentrant in (False, True):
        export(middle=lambda s, x, *_, r=reentrant: checkpoint(F.gelu, x, use_reentrant=r))
        assert stored("model.json")["recomputes"] is True
    export()
    assert stored("model.json")["recomputes"] is False
    # Only the head multiplies: 8 sequences, 8 by 32 weights, and two products in backward.
    assert stored("model.json")["forward_flops"] == 2 * 8 * LENGTH * 8 * 32
    assert stored("model.json")["backward_flops"] == 4 * 8 * LENGTH * 8 * 32


def only_causal_masks_are_replaced():
    def attention(make_mask):
        def middle(self, x, inputs, positions):
            i = torch.arange(LENGTH)
            mask = make_mask(i[:, None] - i, inputs, positions[:, None, :, None])
            heads = x[:, None]
            return F.scaled_dot_product_attention(heads, heads, heads, mask)[:, 0]

        assert export(packed=True, middle=middle)["route"] == "compiler"
        ours = [c["args"] for c in stored("training.json")["loss"] if c["op"] == "teson::attention"]
        return [(args["packed"], args["window"]) for args in ours]

    assert attention(lambda back, t, p: back >= 0) == [(False, 0)]
    assert attention(lambda back, t, p: (back >= 0) & (back < 3)) == [(False, 3)]
    assert attention(lambda back, t, p: (back >= 0) & (back <= p)) == [(True, 0)]
    assert attention(lambda back, t, p: torch.where(back >= 0, 0, -torch.inf)) == [(False, 0)]
    assert not attention(lambda back, t, p: (back >= 0) & (t[:, None, None] != 31))
    assert not attention(lambda back, t, p: (back >= 0) & (back <= p + 1))
    assert not attention(lambda back, t, p: (back >= 0) & (back % 2 == 0))
    assert not attention(lambda back, t, p: torch.where(back >= 0, -back, -torch.inf))
    assert not attention(lambda back, t, p: back > -2)


def gelu_scaled_projections_and_dropout_are_rewritten():
    def operators(middle, **settings):
        def set_up(self):
            self.down, self.up = nn.Linear(8, 1, bias=False), nn.Linear(1, 8, bias=False)

        with mock.patch.dict(SETTINGS, settings):
            assert export(set_up=set_up, middle=middle)["route"] == "compiler"
        return [call["op"] for call in stored("training.json")["loss"]]

    def gelu(factor=0.044715, power=3.0, other=lambda x: x):
        def middle(self, x, *_):
            inner = math.sqrt(2 / math.pi) * (x + factor * torch.pow(other(x), power))
            return 0.5 * x * (1.0 + torch.tanh(inner))

        return "aten::gelu" in operators(middle)

    assert gelu() and not (gelu(factor=0.04) or gelu(power=2.0) or gelu(other=torch.abs))
    found = operators(lambda self, x, *_: self.up(self.down(x)) * 3)
    products = [op for op in found if op in ("aten::linear", "aten::mul.Tensor")]
    assert products[:3] == ["aten::linear", "aten::mul.Tensor", "aten::linear"], found

    def attention(self, x, *_):
        heads = [x[:, None]] * 3
        return F.scaled_dot_product_attention(*heads, dropout_p=0.1, is_causal=True)[:, 0]

    assert "teson::attention" in operators(attention)
    assert "teson::attention" not in operators(attention, **{"train.device": "cuda"})


def the_checks_reference_keeps_the_small_terms_of_a_softmax():
    logits = torch.full((1, 1 << 17), -17.0)
    logits[0, 0] = 0
    with verify._AccurateSoftmax():
        found = F.cross_entropy(logits, torch.tensor([0])).item()
    assert math.isclose(found, math.log1p((2**17 - 1) * math.exp(-17)), rel_tol=1e-4), found


class Large(nn.Module):
    """2 GiB of weights, initialized in many ways."""

    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(2048, 2048) for _ in range(128))
        *_, self.a, self.b, self.c, self.d = self.layers
        with torch.no_grad():
            self.a.weight.fill_(2)[5] = 3
            self.b.weight.copy_(self.a.weight.T).mul_(self.b.weight)
            self.a.weight.zero_()
        self.c.weight = nn.Parameter(torch.ones(2048, 2048).tril() * 0.5)
        assert len(self.d.weight.tolist()) == 2048
        self.d.weight.data[0] = 7
        self.register_buffer("sums", self.c.weight.detach().cumsum(0))


def deferred_tensors_have_their_values_and_take_no_memory():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    module, initial = build_deferred(Large)
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 1 << 20  # KiB
    expected = torch.full((2048, 2048), 4.0)
    expected[:, 5] = 9
    assert not initial.values(module.a.weight).any()
    assert torch.equal(initial.values(module.b.weight), expected)
    assert torch.equal(module.sums[:, 0], torch.arange(1, 2049) / 2)
    written = initial.values(module.d.weight)
    assert (written[0] == 7).all() and 0 < written[1].abs().max() <= 2048**-0.5
    first, second = (initial.values(module.layers[i].weight) for i in (100, 101))
    assert torch.equal(first, initial.values(module.layers[100].weight))
    assert not torch.equal(first, second) and abs(first.std() * (3 * 2048) ** 0.5 - 1) < 0.01


def mapped_weights_keep_their_changes():
    header = json.dumps({"w": {"dtype": "F32", "shape": [1 << 18], "data_offsets": [0, 1 << 20]}})
    start = (120).to_bytes(8, "little") + header.ljust(120).encode()
    pathlib.Path("w.safetensors").write_bytes(start + b"\0\0\x80\x3f" * (1 << 18))

    def mapped():
        storage = torch.UntypedStorage.from_file("w.safetensors", False, 128 + (1 << 20))
        return torch.empty(0).set_(storage[128:])

    early = mapped().mul_(3)
    module, initial = build_deferred(lambda: nn.ParameterList([early, mapped().mul_(5), mapped()]))
    assert [initial.values(weight).unique().item() for weight in module] == [3, 5, 1]
    places = [initial.file_range(weight) for weight in module]
    assert places[:2] == [None, None] and places[2][0].offset == 128, places


if __name__ == "__main__":
    mapped_weights_keep_their_changes()
    weights_tied_through_their_data_are_refused()
    what_a_graph_would_lose_takes_hooks()
    a_damaged_record_of_the_model_is_named()
    activation_checkpointing_becomes_recomputation()
    only_causal_masks_are_replaced()
    gelu_scaled_projections_and_dropout_are_rewritten()
    the_checks_reference_keeps_the_small_terms_of_a_softmax()
    deferred_tensors_have_their_values_and_take_no_memory()
