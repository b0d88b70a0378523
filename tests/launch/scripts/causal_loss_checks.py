"""Compares the chunked loss with transformers' own, bit by bit, on the device that is named."""

import itertools
import sys
from unittest import mock

import torch
from transformers import PreTrainedConfig, PreTrainedModel
from transformers.loss import loss_utils

from teson.launch.integrations.transformers import causal_loss

VOCABULARY = 1001
torch.set_default_device(sys.argv[1])
torch.manual_seed(0)
original = loss_utils.ForCausalLMLoss
causal_loss._CHUNK_ELEMENTS = 40 * VOCABULARY
causal_loss.adapt()
model = PreTrainedModel(PreTrainedConfig())
model.loss_type = "ForCausalLM"
chunked = model.loss_function
assert loss_utils.LOSS_MAPPING["ForCausalLM"] is original is not chunked

values = 4 * torch.randn(3, 67, VOCABULARY)
labels = torch.randint(VOCABULARY, (3, 67))
masked = labels.masked_fill(torch.rand(3, 67) < 0.3, -100)


def outcome(function, dtype=torch.bfloat16, **options):
    leaf = values.to(dtype).requires_grad_()
    logits = leaf.clone()
    loss = function(logits=logits, vocab_size=VOCABULARY, **options)
    logits.detach().zero_()
    (loss / 3).backward()
    return loss, leaf.grad


def assert_same(**options):
    found, expected = outcome(chunked, **options), outcome(original, **options)
    torch.testing.assert_close(found, expected, rtol=0, atol=0, equal_nan=True)


def saved_bytes(function):
    saved = []
    with torch.autograd.graph.saved_tensors_hooks(saved.append, lambda _: None):
        function(values.bfloat16().requires_grad_(), labels, VOCABULARY)
    return max(each.nbytes for each in saved)


def second_derivative(function):
    logits = values.bfloat16().requires_grad_()
    loss = function(logits, masked, VOCABULARY)
    (gradient,) = torch.autograd.grad(loss, logits, create_graph=True)
    return torch.autograd.grad(gradient.float().square().sum(), logits)[0]


for dtype, count, targets in itertools.product(
    (torch.bfloat16, torch.float16),
    (None, 77, torch.tensor(77)),
    (
        {"labels": masked, "use_cache": False},
        {"labels": labels % 3, "ignore_index": 0},
        {"labels": None, "shift_labels": masked},
        {"labels": torch.full_like(labels, -100)},
    ),
):
    assert_same(dtype=dtype, num_items_in_batch=count, **targets)
assert (saved_bytes(chunked), saved_bytes(original)) == (2 * values.numel(), 4 * values.numel())
assert torch.equal(second_derivative(chunked), second_derivative(original))
for owner, name in ((loss_utils, "fixed_cross_entropy"), (torch.nn.functional, "cross_entropy")):
    with mock.patch.object(owner, name, lambda logits, *_, **__: logits.square().mean()):
        assert_same(labels=masked)
for transform in (torch.func.grad, torch.compile(backend="eager", fullgraph=True)):
    arguments = values.bfloat16(), masked, VOCABULARY
    found = transform(lambda *given: model.loss_function(*given))(*arguments)
    assert torch.equal(found, transform(original)(*arguments))
model.loss_function = print
assert model.loss_function is print
