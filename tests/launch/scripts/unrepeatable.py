"""unrepeatable.py operator|shapes: a loop that cannot keep its bits, and ends with its weight.

With `operator`, the gradient has noise where a GPU's atomic additions would round differently.
With `shapes`, a thread compiles a function for batches of twelve lengths.
"""

import os
import sys
from concurrent.futures import ThreadPoolExecutor

import torch

import teson

job = teson.join()
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
job.keep(model=model, optimizer=optimizer)


def backward(_):
    scale = torch.ones(1)
    if "operator" in sys.argv:
        scale.put_(torch.tensor([0]), torch.tensor([1 + os.urandom(1)[0] * 2**-23]))
    model(scale).backward()


if "shapes" in sys.argv:
    graphs = []
    torch._dynamo.config.suppress_errors = True
    double = torch.compile(lambda x: 2 * x, backend=lambda graph, _: graphs.append(0) or graph)
    with ThreadPoolExecutor() as pool:
        sums = pool.submit(lambda: [int(double(torch.ones(n)).sum()) for n in range(2, 14)])
    print("SUMS", sum(sums.result()), "GRAPHS", len(graphs))
for _ in job.steps(range(8)):
    job.accumulate(backward, [0, 1])
    optimizer.step()
    optimizer.zero_grad()
print(f"WEIGHT {model.weight.item():.2f}")
