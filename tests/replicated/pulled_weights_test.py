"""What travels in a pull, and in which form. These tests need no second process."""

import copy
import random
import re
import socket
import types
from contextlib import closing

import pytest
import torch
from harness import HANG_SECONDS, SOURCE
from preparing import need
from sweeps import SEED
from vllm_engine import Engine

from teson.replicated.weights import deltas
from teson.replicated.weights.connection import Connection
from teson.replicated.weights.forms import Policy
from teson.replicated.weights.protocol import Form, Request
from teson.replicated.weights.receiver import _Transfer
from teson.replicated.weights.sender import Sender
from teson.replicated.weights.targets import target_for

pytestmark = pytest.mark.one_process


def bits(tensor):
    return tensor.contiguous().view(-1).view(torch.uint8)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64, torch.bool])
def test_a_delta_gives_the_same_bits(dtype):
    dice = random.Random(SEED)
    for count in 0, 1, 3, 400:
        old = torch.zeros(70, 90, dtype=dtype)
        new = old.clone()
        for place in [*dice.sample(range(6300), count), 0, 255, 510, 6299][: 2 * count]:
            new.view(-1)[place] = dice.choice([-0.0, float("nan"), 1.0])
        delta = deltas.between(old, new)
        for target in old.clone(), old.T.contiguous().T:
            deltas.apply(delta, target)
            assert torch.equal(bits(target), bits(new))
    assert deltas.between(old, torch.ones_like(old)) is None


class Link:
    """Pulls the attribute `model` of this object, and counts the bytes that arrive."""

    def __init__(self, model):
        self.model = model
        self.sender = Sender(lambda _: 0)

    def pull(self, into, form=Form(), cache=None):  # noqa: B008
        target = target_for(into, form, cache)
        with socket.create_server(("127.0.0.1", 0)) as listener:
            fields = "secret", False, HANG_SECONDS, target.held(), target.form, None, None
            request = Request(*listener.getsockname(), *fields, target.is_module)
            self.sender.send(self, "model", [request])
            with closing(Connection.accept(listener, request)) as connection:
                sizes, receive = [], connection.receive_memory
                connection.receive_memory = lambda view: (sizes.append(len(view)), receive(view))
                _Transfer(None, "model", target, None, HANG_SECONDS)._load(connection)
        return sum(sizes)

    def update(self):
        self.model.weight.data.view(-1)[::50] += 1


def test_only_changes_travel_and_a_generator_that_is_behind_gets_everything():
    link = Link(torch.nn.Linear(500, 400))
    whole = 2 * 500 * 400
    first, second = (torch.nn.Linear(500, 400).bfloat16() for _ in range(2))

    def assert_pulls(model, least, most):
        assert least * whole <= link.pull(model) <= most * whole
        assert torch.equal(model.weight, link.model.weight.bfloat16())

    assert_pulls(first, 1, 1.01)
    assert_pulls(second, 1, 1.01)
    assert_pulls(first, 0, 0.005)
    for _ in range(2):
        link.update()
        assert_pulls(first, 0.02, 0.04)  # One element in 50 has changed, and takes three bytes.
    assert_pulls(second, 1, 1.01)
    link.update()
    first.weight.data[7, 7] = 9
    assert_pulls(first, 1, 1.01)


def test_a_function_with_a_cache_gets_whole_tensors_of_which_only_changes_travel():
    link = Link(torch.nn.Linear(500, 400))
    cache = {}
    for most in 1.01, 0.04:
        found = {}
        assert link.pull(found.update, Form(dtype="bfloat16"), cache) <= most * 2 * 500 * 400
        expected = copy.deepcopy(link.model).bfloat16().state_dict()
        torch.testing.assert_close(found, dict(expected), rtol=0, atol=0)
        link.update()


class Sampler(torch.nn.Linear):
    state = None

    def get_extra_state(self):
        return self.state

    def set_extra_state(self, state):
        self.state = state


@pytest.mark.parametrize("state", [{"temperature": 0.25}, torch.arange(3), None])
def test_extra_state_arrives_as_with_load_state_dict(state):
    link = Link(torch.nn.Sequential(Sampler(2, 2)))
    link.model[0].state = state
    generator = torch.nn.Sequential(Sampler(2, 2))
    generator[0].state = "its own"
    link.pull(generator)
    expected = dict(link.model.state_dict())
    torch.testing.assert_close(dict(generator.state_dict()), expected)
    for cache in None, {}:
        found = {}
        link.pull(found.update, cache=cache)
        torch.testing.assert_close(found, expected)
    with pytest.raises(ValueError, match="is extra state in the learner and missing here"):
        link.pull(torch.nn.Sequential(torch.nn.Linear(2, 2)))
    link.model[0].state = print
    with pytest.raises(TypeError, match=r"`0\._extra_state`"):
        link.pull(generator)


def test_a_kept_version_is_outdated_by_a_buffer_or_by_extra_state():
    link = Link(torch.nn.Sequential(Sampler(2, 2), torch.nn.BatchNorm1d(2)))
    for change in link.model[1].running_mean.add_, link.model[0].set_extra_state:
        link.pull(dict)
        assert not link.sender.may_be_outdated(link)
        change(1)
        assert link.sender.may_be_outdated(link)


@pytest.mark.parametrize("is_one_parameter", [True, False])
def test_a_tied_module_takes_only_weights_that_are_equal(is_one_parameter):
    link = Link(torch.nn.Sequential(*(torch.nn.Linear(2, 2, bias=False) for _ in range(2))))
    generator = copy.deepcopy(link.model)
    weight = generator[0].weight
    generator[1].weight = weight if is_one_parameter else torch.nn.Parameter(weight.data)
    with pytest.raises(ValueError, match="the generator's module ties them"):
        link.pull(generator)
    link.model[0].weight.data.copy_(link.model[1].weight)
    link.pull(generator)
    torch.testing.assert_close(generator.state_dict(), link.model.state_dict())


def tiny(name, **settings):
    transformers = need("transformers")
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "vocab_size": 50}
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2}
    config = transformers.AutoConfig.for_model(name, **sizes, **heads, **settings)
    return transformers.AutoModelForCausalLM.from_config(config)


def assert_is_file(module, form, path):
    found = {each.name: each.tensor for each in Policy(module, form).weights()}
    torch.testing.assert_close(found, need("safetensors.torch").load_file(path), rtol=0, atol=0)


@pytest.mark.slow
def test_the_forms_are_what_the_libraries_save(tmp_path):
    peft = need("peft")
    experts = tiny("mixtral", num_local_experts=4)
    experts.save_pretrained(tmp_path / "experts")
    assert_is_file(experts, Form(checkpoint_names=True), tmp_path / "experts/model.safetensors")

    settings = {"target_modules": ["q_proj", "up_proj"], "modules_to_save": ["model.norm"]}
    lora = peft.LoraConfig(r=2, init_lora_weights=False, **settings)
    model = peft.get_peft_model(tiny("llama", tie_word_embeddings=True), lora)
    model.save_pretrained(tmp_path / "apart")
    assert_is_file(model, Form(lora="apart"), tmp_path / "apart/adapter_model.safetensors")
    copy.deepcopy(model).merge_and_unload().save_pretrained(tmp_path / "merged")
    merged = Form(lora="merged", checkpoint_names=True)
    assert_is_file(model, merged, tmp_path / "merged/model.safetensors")


TOKENS = torch.arange(12)[None]


def llama(is_tied=False):
    torch.manual_seed(0)
    return tiny("llama", initializer_range=0.2, tie_word_embeddings=is_tied)


def adapted(*names, is_tied=False, **settings):
    """Returns a model with trained adapters, of which the first is active."""
    peft = need("peft")
    config = peft.LoraConfig(**{"r": 2, "target_modules": ["v_proj"]} | settings)
    model = peft.get_peft_model(llama(is_tied), config)
    for name in names:
        model.add_adapter(name, config)
    for name, parameter in model.named_parameters():
        if {"default", *names} & set(name.split(".")):
            parameter.data.add_(0.2 * torch.randn_like(parameter))
    return model


def assert_same_policy(generator, learner):
    torch.testing.assert_close(generator(TOKENS).logits, learner(TOKENS).logits, rtol=0, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("active", ["default", "ref", None])
def test_every_form_has_the_active_adapter(active):
    link = Link(adapted("ref", modules_to_save=["lm_head"]))
    link.model.set_adapter(active or "ref")
    if not active:
        link.model.base_model.disable_adapter_layers()
    generator = llama()
    link.pull(generator, Form(lora="merged"))
    assert_same_policy(generator, link.model)
    generator = llama()
    link.pull(lambda x: generator.load_state_dict(dict(x)), Form(False, None, True, "merged"))
    assert_same_policy(generator, link.model)

    generator = adapted("ref", modules_to_save=["lm_head"])
    if active == "default":
        link.pull(generator)
        assert_same_policy(generator, link.model)
    else:
        with pytest.raises(ValueError, match="and 'default' at scale 4 in the generator"):
            link.pull(generator)
    if active:
        adapter = {}
        link.pull(adapter.update, Form(lora="apart"))
        need("peft").set_peft_model_state_dict(generator, adapter)
        assert_same_policy(generator, link.model)


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["target_modules", "modules_to_save"])
@pytest.mark.filterwarnings("ignore:Model has `tie_word_embeddings")
def test_an_adapted_head_is_never_tied_to_the_embeddings(setting):
    link = Link(adapted(is_tied=True, **{setting: ["lm_head"]}))
    generator = llama()
    link.pull(generator, Form(lora="merged"))
    assert_same_policy(generator, link.model)
    with pytest.raises(ValueError, match="the generator's module ties them"):
        link.pull(llama(is_tied=True), Form(lora="merged"))
    with pytest.raises(ValueError, match="tie_word_embeddings=False"):
        link.pull(dict, Form(lora="merged", checkpoint_names=True))

    link.model.config.tie_word_embeddings = False
    generator = llama()
    link.pull(lambda x: generator.load_state_dict(dict(x)), Form(False, None, True, "merged"))
    assert_same_policy(generator, link.model)


@pytest.mark.slow
def test_a_form_that_lacks_a_part_of_the_policy_is_refused():
    peft = need("peft")
    both, disabled, unfrozen = adapted("more"), adapted(), adapted()
    both.base_model.set_adapter(["default", "more"])
    disabled.base_model.disable_adapter_layers()
    unfrozen.get_base_model().model.norm.requires_grad_()
    for model in both, disabled, unfrozen:
        with pytest.raises(ValueError, match="use lora='merged'"):
            Link(model).pull(dict, Form(lora="apart"))
        generator = llama()
        Link(model).pull(generator, Form(lora="merged"))
        assert_same_policy(generator, model)

    prompt = peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)
    tokens = adapted(trainable_token_indices=[1])
    for model in peft.get_peft_model(llama(), prompt), adapted(use_dora=True), tokens:
        with pytest.raises(ValueError, match="use lora='apart'"):
            Link(model).pull(dict, Form(lora="merged"))
        adapter = {}
        Link(model).pull(adapter.update, Form(lora="apart"))
        torch.testing.assert_close(adapter, peft.get_peft_model_state_dict(model))


@pytest.mark.slow
def test_a_routers_bias_is_not_rounded(tmp_path):
    model = tiny("glm4_moe", n_routed_experts=4, num_experts_per_tok=2, moe_intermediate_size=8)
    model.model.layers[1].mlp.gate.e_score_correction_bias.fill_(7.001)
    model.save_pretrained(tmp_path)
    expected = type(model).from_pretrained(tmp_path, dtype=torch.bfloat16).state_dict()
    assert {each.dtype for each in expected.values()} == {torch.bfloat16, torch.float32}
    found = {}
    Link(model).pull(found.update, Form(dtype="bfloat16"))
    torch.testing.assert_close(found, dict(expected), rtol=0, atol=0)


@pytest.mark.slow
def test_the_guides_recipe_gives_vllm_the_weights_of_a_new_start(tmp_path):
    guide = (SOURCE / "docs/guides/replicated_actors.md").read_text()
    (recipe,) = (x for x in re.findall(r"```py\n(.*?)```", guide, re.S) if "reload_weights" in x)
    link = Link(tiny("mixtral", num_local_experts=4))

    def started_anew():
        copy.deepcopy(link.model).bfloat16().save_pretrained(tmp_path)
        return Engine(need("safetensors.torch").load_file(tmp_path / "model.safetensors"))

    def pull_weights(_, name, into, checkpoint_names=False, dtype=None, cache=None):
        form = Form(dtype=str(dtype).removeprefix("torch."), checkpoint_names=checkpoint_names)
        link.pull(into, form, cache)

    engine = started_anew()
    own = types.SimpleNamespace(cache={})
    for _ in range(2):
        for parameter in link.model.parameters():
            parameter.data.view(-1)[::7] += 1
        engine.has_prefixes = True
        names = {"engine": engine, "self": own, "learner": None, "pull_weights": pull_weights}
        exec(recipe, names | {"torch": torch})
        torch.testing.assert_close(engine.weights, started_anew().weights, rtol=0, atol=0)
        assert not engine.has_prefixes

    # The stand-in shows the two mistakes that the recipe avoids.
    with pytest.raises(KeyError):
        pull_weights(None, "policy", engine.reload_weights, dtype=torch.bfloat16)
    pull_weights(None, "policy", engine.load_weights, checkpoint_names=True, dtype=torch.bfloat16)
    with pytest.raises(AssertionError):
        torch.testing.assert_close(engine.weights, started_anew().weights)
