"""Plain transformers loads what `teson export` writes of a replicated actor."""

import pytest
import torch
from harness import TESON
from learners import call
from preparing import need
from released_runs import run

import teson
from teson.actor import Actor, endpoint
from teson.replicated import pull_weights, save_checkpoint

pytestmark = pytest.mark.forks("transformers")

TOKENS = torch.arange(24).view(4, 1, 6)


class Learner(Actor):
    def __init__(self, source, has_lora):
        self.job = teson.join()
        torch.manual_seed(0)
        self.policy = need("transformers").AutoModelForCausalLM.from_pretrained(source)
        if has_lora:
            peft = need("peft")
            config = peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj", "lm_head"])
            self.policy = peft.get_peft_model(self.policy, config)
        self.job.shard(self.policy)
        trained = [each for each in self.policy.parameters() if each.requires_grad]
        self.optimizer = torch.optim.SGD(trained, lr=0.5)

    @endpoint
    def update(self):
        self.job.accumulate(lambda x: self.policy(x, labels=x).loss.backward(), list(TOKENS))
        self.optimizer.step()
        self.optimizer.zero_grad()


class Sampler(torch.nn.Linear):
    temperature = 1.0

    def get_extra_state(self):
        return {"temperature": self.temperature}

    def set_extra_state(self, state):
        self.temperature = state["temperature"]


class SmallLearner(Actor):
    def __init__(self):
        self.job = teson.join()
        policy = Sampler(4, 1)
        for parameter in policy.parameters():
            torch.nn.init.zeros_(parameter)
        self.policy = self.job.shard(policy)
        self.optimizer = torch.optim.SGD(self.policy.parameters(), lr=0.5)

    @endpoint
    def update(self):
        self.job.accumulate(lambda x: self.policy(x).sum().backward(), torch.arange(8.0).view(2, 4))
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.policy.temperature = 0.25


@pytest.mark.slow
def test_a_sharded_learner_is_loaded_and_exported_with_its_extra_state(case, spawn):
    learner = spawn(SmallLearner, shards=2)
    call(learner.update)
    saved = save_checkpoint(learner, "good")
    expected = {"weight": -torch.tensor([[2.0, 3, 4, 5]]), "bias": -torch.ones(1)}
    expected["_extra_state"] = {"temperature": 0.25}
    policy = Sampler(4, 1)
    teson.load(saved, policy)
    torch.testing.assert_close(dict(policy.state_dict()), expected)
    with pytest.raises(ValueError, match="extra state"):
        teson.load(saved, torch.nn.Linear(4, 1))

    run(case, TESON.absolute(), "export", saved, "out")
    tensors = need("safetensors.torch").load_file(case.folder / "out/model.safetensors")
    torch.testing.assert_close(tensors | torch.load(case.folder / "out/extra_state.pt"), expected)


@pytest.mark.soak
@pytest.mark.parametrize(("has_lora", "shards"), [(False, 1), (True, 2)])
def test_an_export_has_the_logits_of_plain_training(case, spawn, has_lora, shards):
    transformers = need("transformers")
    models = transformers.AutoModelForCausalLM
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "vocab_size": 50}
    config = transformers.LlamaConfig(num_attention_heads=2, tie_word_embeddings=True, **sizes)
    source = str(case.folder / "base")
    models.from_config(config).save_pretrained(source)
    plain = Learner(source, has_lora)
    for _ in range(2):
        for tokens in TOKENS:
            plain.policy(tokens, labels=tokens).loss.backward()
        plain.optimizer.step()
        plain.optimizer.zero_grad()
    expected = plain.policy(TOKENS[0]).logits

    learner = spawn(Learner, source, has_lora, shards=shards)
    generator = models.from_pretrained(source, tie_word_embeddings=not has_lora)
    for version in 1, 2:
        call(learner.update)
        lora = "merged" if has_lora else None
        assert pull_weights(learner, "policy", into=generator, lora=lora) == version
    torch.testing.assert_close(generator(TOKENS[0]).logits, expected)
    saved = save_checkpoint(learner, "second")
    call(learner.update)

    run(case, TESON.absolute(), "export", saved, "whole", *["--merge"] * has_lora)
    exported = models.from_pretrained(case.folder / "whole")
    torch.testing.assert_close(exported(TOKENS[0]).logits, expected)
    if has_lora:
        run(case, TESON.absolute(), "export", saved, "adapter")
        adapted = need("peft").PeftModel.from_pretrained(
            models.from_pretrained(source), case.folder / "adapter"
        )
        torch.testing.assert_close(adapted(TOKENS[0]).logits, expected)
