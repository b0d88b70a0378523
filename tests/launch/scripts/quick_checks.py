"""The checks of every step take shortcuts, and must still see what a slow reading does."""

import collections
import copy
import random

import torch

from teson.launch.state.census import Census
from teson.launch.state.comparison import ComparedState
from teson.launch.state.identity.contents import Contents
from teson.launch.state.model_index import ModelIndex


def contents_see_any_edit(seed):
    choice = random.Random(seed)
    pool = [object() for _ in range(3)]
    containers = [{}, {}, collections.OrderedDict(), [], [], collections.deque()]

    def read():
        return [list(each.items() if isinstance(each, dict) else each) for each in containers]

    for _ in range(200):
        before, contents = read(), Contents(containers)
        for each in choice.sample(containers, 2):
            key, value = choice.choices(pool, k=2)
            if isinstance(each, collections.OrderedDict) and key in each and key is value:
                each.move_to_end(key)
            elif each and choice.random() < 0.5:
                each.pop(key, None) if isinstance(each, dict) else each.pop()
            elif isinstance(each, dict):
                each[key] = value
            else:
                each.append(value)
        assert contents.are_unchanged() == (read() == before), seed


def the_census_sees_a_change_after_any_time_of_rest():
    for rest in range(20):
        model = torch.nn.Sequential(*(torch.nn.Dropout() for _ in range(70)))
        census = Census({"model": model}.copy)
        census.update()
        model.eval()  # That wakes every module, although the census does not report modes.
        for _ in range(rest):
            assert not census.update(is_thorough=False)
        model[rest].p = 0.25
        changed = [holder.name(key) for holder, key in census.update(is_thorough=False)]
        assert changed == [f"model.{rest}.p"], changed


def the_index_ends_with_any_change_of_structure():
    for edit in (
        "model[0].bias = torch.nn.Parameter(torch.ones(2))",
        "model[0].bias = None",
        "model[0].register_buffer('new', torch.ones(1))",
        "model[0]._parameters = {}",
        "model[0]._parameters['weight'] = model[0]._parameters.pop('weight')",
        "model[1]._non_persistent_buffers_set.add('running_mean')",
        "model[2].bias = torch.nn.Parameter(torch.ones(2))",
        "model.append(torch.nn.ReLU())",
        "roots['other'] = roots.pop('model')",
    ):
        scripted = torch.nn.Linear(2, 2)
        if hasattr(torch.jit, "script"):  # torch 2.16 has no TorchScript.
            scripted = torch.jit.script(scripted)
        model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2), scripted)
        roots = {"model": model}
        index = ModelIndex(roots)
        model.eval()
        assert index.is_current(roots)
        exec(edit)
        assert not index.is_current(roots), edit


def an_optimizer_is_compared_as_its_state_dict_is():
    def digests(model, optimizer):
        state = ComparedState({"optimizer": optimizer}, ModelIndex({"model": model}), step=0)
        return state.outlines | state.tensor_digests(all_tensors=True)

    first = torch.nn.Linear(2, 2)
    trained = torch.optim.AdamW(first.parameters())
    first(torch.ones(2)).sum().backward()
    trained.step()
    trained.state[first.bias]["count"] = 1
    for edit in (
        "optimizer.param_groups[0]['lr'] = 1.0",
        "optimizer.param_groups[0]['params'].reverse()",
        "optimizer.state[model.bias]['count'] = 2",
        "optimizer.state[model.weight]['exp_avg'][1, 1] += 1",
        "optimizer.state['steps'] = 1",
        "del optimizer.state[model.bias]",
    ):
        model = copy.deepcopy(first)
        optimizer = torch.optim.AdamW(model.parameters())
        optimizer.load_state_dict(copy.deepcopy(trained.state_dict()))
        assert digests(model, optimizer) == digests(first, trained)
        exec(edit)
        assert digests(model, optimizer) != digests(first, trained), edit
    trained.state["a"] = {"count": 1}
    before = digests(first, trained)
    trained.state["b"] = trained.state.pop("a")
    assert digests(first, trained) != before


for number in range(20):
    contents_see_any_edit(number)
the_census_sees_a_change_after_any_time_of_rest()
the_index_ends_with_any_change_of_structure()
an_optimizer_is_compared_as_its_state_dict_is()
