"""A stand-in for vLLM's `LLM` with a Mixtral, whose one worker runs in the caller's process.

It follows vLLM 0.36: `LLM.collective_rpc` (entrypoints/llm.py), `Worker.reload_weights`
(v1/worker/gpu_worker.py), and `reload_weights_from_iterator` (model_loader/reload/inplace.py),
which undoes the kernels' layout, calls the model's `load_weights`, and lays the weights out again.
"""

import re

import torch

EXPERT = re.compile(r"(.*\.block_sparse_moe\.experts\.\d+)\.(w1|w3)\.weight")


class Engine:
    def __init__(self, checkpoint):
        """`weights` has each expert's gate and up projection in one tensor."""
        self.weights = {}
        for name, tensor in checkpoint.items():
            expert = EXPERT.fullmatch(name)
            parts = [tensor, tensor] if expert else [tensor]
            self.weights[f"{expert[1]}.w13" if expert else name] = torch.zeros_like(
                torch.cat(parts)
            )
        self.has_prefixes = False
        self.reload_weights(checkpoint.items())

    def collective_rpc(self, method, timeout=None, args=(), kwargs=None):
        return [getattr(self, method)(*args, **kwargs or {})]

    def reset_prefix_cache(self):
        self.has_prefixes = False
        return True

    def load_weights(self, weights):
        """Takes a checkpoint's names, and writes the gate's rows before the up projection's."""
        for name, tensor in weights:
            if expert := EXPERT.fullmatch(name):
                self.weights[f"{expert[1]}.w13"].chunk(2)[expert[2] == "w3"].copy_(tensor)
            else:
                self.weights[name].copy_(tensor)

    def reload_weights(self, weights_iterator=None, weights_path=None, is_checkpoint_format=True):
        """Whatever the iterator leaves out is undefined afterwards."""
        for tensor in self.weights.values():
            tensor.fill_(float("nan"))
        self.load_weights(weights_iterator)
        for name, tensor in self.weights.items():
            if name.endswith(".w13"):  # A kernel may want the two projections' rows in turn.
                tensor.copy_(torch.stack(tensor.chunk(2), dim=1).flatten(0, 1))
