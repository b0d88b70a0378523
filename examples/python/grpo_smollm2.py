"""GRPO with LoRA teaches SmolLM2-135M-Instruct to answer with the larger of two numbers.

    pip install transformers peft
    teson run examples/python/grpo_smollm2.py [SEED] [--replicas 2] [--shards 2]

The learner, the generators and the main program are those of grpo.py. Each loads the model from
the Hub, so only the adapters travel from the learner to the generators.
"""

from __future__ import annotations

import asyncio
import random

import grpo
import peft
import torch
import transformers
from torch import Tensor, nn

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
NEW_TOKENS = 3  # a space and two digits
HELD_OUT = 128


class Policy(nn.Module):
    learning_rate = 1e-3
    prompts_per_part = 1

    def __init__(self) -> None:
        super().__init__()
        model = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
        self.model = peft.get_peft_model(model, peft.LoraConfig(r=8, target_modules="all-linear"))
        tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)

        pairs = [(a, b) for a in range(10, 100) for b in range(10, a)]
        dice = random.Random(0)
        dice.shuffle(pairs)
        # Each digit is a token, so all prompts have one length, and all answers.
        texts = ["max({}, {}) =".format(*dice.sample(pair, 2)) for pair in pairs]
        self.all_prompts: Tensor = tokenizer(texts, return_tensors="pt").input_ids
        answers = tokenizer([f" {max(pair)}" for pair in pairs]).input_ids
        self.answers = dict(zip(map(tuple, self.all_prompts.tolist()), answers))

    def prompts(self, held_out: bool) -> Tensor:
        return self.all_prompts[:HELD_OUT] if held_out else self.all_prompts[HELD_OUT:]

    def forward(self, tokens: Tensor) -> Tensor:
        """Returns the log-probability of each token of the completions."""
        output = self.model(tokens[:, :-1], logits_to_keep=NEW_TOKENS, use_cache=False)
        return (
            torch.log_softmax(output.logits, -1).gather(2, tokens[:, -NEW_TOKENS:, None]).squeeze(2)
        )

    @torch.no_grad()
    def sample(self, prompts: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the completed prompts, with a reward of 1 for the right answer and else 0."""
        tokens = self.model.generate(  # type: ignore[no-untyped-call]
            prompts,
            attention_mask=torch.ones_like(prompts),
            min_new_tokens=NEW_TOKENS,
            max_new_tokens=NEW_TOKENS,
            do_sample=True,
            top_k=0,
        )
        answers = torch.tensor([self.answers[tuple(prompt)] for prompt in prompts.tolist()])
        return tokens, (tokens[:, -NEW_TOKENS:] == answers).all(1).float()


if __name__ == "__main__":
    asyncio.run(grpo.train(Policy, "runs/grpo-smollm2", steps=20))
