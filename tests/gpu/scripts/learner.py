"""A sharded learner, whose weights a generator on the same GPU pulls after each update."""

import os

import torch

import teson
from teson.actor import Actor, cluster_hosts, endpoint, this_host
from teson.replicated import pull_weights

INPUTS = torch.linspace(-1, 1, 8 * 64).view(8, 64)


def policy():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.Tanh(), torch.nn.Linear(256, 1))


class Learner(Actor):
    def __init__(self):
        self.job = teson.join()
        self.policy = self.job.shard(policy().to(self.job.device))
        self.optimizer = torch.optim.SGD(self.policy.parameters(), lr=0.01)

    @endpoint
    def update(self):
        self.job.accumulate(self.backward, list(INPUTS.chunk(2)))
        self.optimizer.step()
        self.optimizer.zero_grad()
        return self.job.device.type

    def backward(self, batch):
        self.policy(batch.to(self.job.device)).square().mean().backward()


class Generator(Actor):
    def __init__(self, learner):
        self.learner = learner
        self.policy = policy().cuda()

    @endpoint
    def generate(self):
        version = pull_weights(self.learner, "policy", into=self.policy)
        return version, self.policy(INPUTS.cuda()).detach().cpu()


if __name__ == "__main__":
    options = [
        f"--set=model.python={os.environ['TESON_PYTHON']}",
        "--set=cluster.heartbeat_ms=1000",
    ]
    gpus = list(range(min(torch.cuda.device_count(), 2)))
    learner = cluster_hosts().spawn_replicated(
        "learner", Learner, run_dir="runs/rl", shards=2, gpus=gpus, options=options
    )
    procs = this_host().spawn_procs(env={"CUDA_VISIBLE_DEVICES": "0"})
    generator = procs.spawn("generator", Generator, learner)
    expected = policy()
    optimizer = torch.optim.SGD(expected.parameters(), lr=0.01)
    for step in range(1, 4):
        assert learner.update.call_one().get() == "cuda"
        for batch in INPUTS.chunk(2):
            expected(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        version, outputs = generator.generate.call_one().get()
        assert version == step
        torch.testing.assert_close(outputs, expected(INPUTS), atol=1e-4, rtol=1e-4)
    print("the generator has followed")
