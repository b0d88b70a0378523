"""cross_entropy.py DEVICE: Tesón's kernels for the cross entropy, against float64."""

import sys

import torch
from torch.nn import functional

from teson.common.devices import open_device
from teson.common.kernels import cross_entropy

assert cross_entropy.can_load(torch.device(sys.argv[1]))
device = open_device(sys.argv[1])
torch.manual_seed(0)
# Rows that are aligned or not, shorter than a block of threads or longer, and with a large offset.
for columns, offset, ignored in [(8, 0, -100), (1001, 0, 3), (4104, 300, -100), (9001, -300, -1)]:
    logits = (offset + 4 * torch.randn(5, columns + 1)).bfloat16()[:, 1:]
    targets = torch.tensor([0, columns - 1, ignored, 5, 2])
    logits[3, :5] = -torch.inf
    logits[4, 2] += 10
    scales = torch.rand(5)
    exact = logits.double().requires_grad_()
    expected = functional.cross_entropy(exact, targets, ignore_index=ignored, reduction="none")
    expected.backward(scales.double())

    inputs = logits.to(device), targets.to(device), ignored
    losses, statistics = cross_entropy.losses(*inputs)
    gradients = cross_entropy.gradients(*inputs, statistics, scales.to(device))
    torch.testing.assert_close(losses.cpu().double(), expected.detach(), rtol=1e-6, atol=1e-6)
    # Half a unit in bf16's last place, and fp32's error where the target's term cancels.
    errors = (gradients.cpu().double() - exact.grad).abs() - exact.grad.abs() * 1.01 * 2**-8
    errors[range(5), targets.clamp(min=0)] -= 1e-6
    assert errors.max() <= 0, (columns, errors.max())

for value in (torch.nan, torch.inf):
    logits[0, 7] = value
    losses, _ = cross_entropy.losses(logits.to(device), targets.to(device), ignored)
    assert losses.isnan().tolist() == [True, False, False, False, False], losses
print("AGREES")
