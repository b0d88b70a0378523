"""A model and a script whose 30th step is slow, in the place that $SLOW names."""

import os
import time

import torch
from torch import nn

# Longer than every timeout but the long wait, and thousands of times the usual step.
SECONDS = int(os.environ.get("SECONDS_OF_PAUSE", "70"))


def pause(place):
    if os.environ["SLOW"] == place:
        time.sleep(SECONDS)


class Net(nn.Linear):
    def __init__(self):
        super().__init__(4, 1)

    def forward(self, x):
        if x[0, 0] == 0:
            pause("forward")
        return super().forward(x)


loss = nn.functional.mse_loss


def batch(step, lane, _microbatch):
    is_slow = (step, lane) == (29, 1)
    if is_slow:
        pause("data")
    return torch.full((2, 4), 0.0 if is_slow else 1.0), torch.zeros(2, 1)


def main():
    import teson

    job = teson.join()
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    job.keep(model=model, optimizer=optimizer)

    def train(item):
        x, y = batch(*item, 0)
        value = loss(model(x), y)
        value.backward()
        return value.item()

    for step in job.steps(range(40)):
        if step == 29:
            pause("between rounds")
        job.accumulate(train, [(step, lane) for lane in range(3)])
        optimizer.step()
        optimizer.zero_grad()


if __name__ == "__main__":
    main()
