"""A replicated actor with a small Llama of transformers."""

import torch

import teson
from teson.actor import Actor, endpoint


class LongLearner(Actor):
    def __init__(self):
        import transformers

        self.job = teson.join()
        torch.manual_seed(0)
        sizes = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2}
        config = transformers.LlamaConfig(vocab_size=32, num_attention_heads=2, **sizes)
        self.model = self.job.shard(transformers.LlamaForCausalLM(config))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1)

    @endpoint
    def update(self, rows, labels=None):
        def backward(ids):
            loss = self.model(input_ids=ids, labels=ids if labels is None else labels).loss
            loss.backward()
            return loss.item()

        losses = self.job.accumulate(backward, rows)
        self.optimizer.step()
        self.optimizer.zero_grad()
        return losses

    @endpoint
    def weights(self):
        return {name: each.clone() for name, each in self.model.state_dict().items()}
