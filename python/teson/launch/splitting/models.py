"""Splits the tokens within the kept models of transformers, for the length of one item.

Each split module gets a `forward` of its own, which takes and returns whole tensors or
SplitTensors. So the code between the modules, and their hooks, see what they see in plain Python.
Outside items the models are as the script has built them.
"""

from __future__ import annotations

import dataclasses
import functools
import types
import weakref
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, NoReturn

import torch
from torch import Tensor, nn
from transformers.cache_utils import Cache
from transformers.modeling_layers import GradientCheckpointingLayer
from transformers.modeling_utils import PreTrainedModel

from teson.launch import Refusal
from teson.launch.compat import SPLIT_MODELS, SPLIT_TORCH, Original
from teson.launch.runtime import notes, process
from teson.launch.runtime.call_site import script_location
from teson.launch.runtime.notices import Cost
from teson.launch.state.values import leaves_of
from teson.launch.tensor.sharded_compile import never_compile

from . import attention, check, group, loss, tensor_plan
from .block_call import BlockCall, own_random_numbers
from .fused_head import splitting_fused_head
from .split_tensor import TOKENS, gathered, is_split, joined, own_tokens

_GUIDE = "docs/guides/launch_gpus.md#train-on-long-sequences"
# For each block that has passed its check, whether it was training, and the types of its modules.
_checked: weakref.WeakKeyDictionary[nn.Module, set[object]] = weakref.WeakKeyDictionary()


@dataclasses.dataclass
class _Item:
    """What the split modules share during one item."""

    forwards: dict[nn.Module, Original] = dataclasses.field(default_factory=dict)  # the originals
    parameters: set[int] = dataclasses.field(default_factory=set)  # of the calls that were split
    # The next fields describe the running call of a trunk, the model that has the blocks.
    may_drop_cache: bool = False
    dropped_cache: Cache | None = None
    shape: tuple[int, ...] = ()  # the batch and the length, once a block has been split
    # The rest is for tensor parallelism. The list has the sequence of the running block, once its
    # attention has been told that. An entry None means that the block is not split.
    sequence: list[attention.Sequence | None] = dataclasses.field(default_factory=lambda: [None])
    sublayer: tensor_plan.Sublayer | None = None  # the one that is running split
    sublayers: dict[nn.Module, tensor_plan.Sublayer] = dataclasses.field(default_factory=dict)
    refusals: dict[nn.Module, str] = dataclasses.field(default_factory=dict)  # by block


_item = _Item()


def _outermost(root: nn.Module, cls: type) -> Iterator[Any]:
    if isinstance(root, cls):
        yield root
    else:
        for child in root.children():
            yield from _outermost(child, cls)


def _stacks_in(module: nn.Module, trunk: nn.Module) -> Iterator[tuple[nn.Module, list[nn.Module]]]:
    """Yields each list of blocks, after the nearest model of transformers around it."""
    if isinstance(module, nn.ModuleList):
        if blocks := list(_outermost(module, GradientCheckpointingLayer)):
            yield trunk, blocks
        return
    for child in module.children():
        yield from _stacks_in(child, module if isinstance(module, PreTrainedModel) else trunk)


def _size_of(stack: tuple[nn.Module, list[nn.Module]]) -> int:
    return sum(each.numel() for block in stack[1] for each in block.parameters())


@contextmanager
def splitting(roots: Iterable[nn.Module]) -> Iterator[bool]:
    """Splits the largest list of blocks in each model. Yields whether there is any."""
    global _item
    attention.adapt()
    _item = _Item()
    with ExitStack() as patches:
        for table in (_item.forwards, _item.sublayers, _item.refusals):
            patches.callback(table.clear)
        for model in dict.fromkeys(x for root in roots for x in _outermost(root, PreTrainedModel)):
            if stacks := list(_stacks_in(model, model)):
                trunk, blocks = max(stacks, key=_size_of) if len(stacks) > 1 else stacks[0]
                _split(model, trunk, blocks, patches)
        patches.enter_context(splitting_fused_head(_may_split))
        path = "torch.autograd:_engine_run_backward"
        patches.enter_context(SPLIT_TORCH.wrapping(path, _refuse_partial_gradients))
        yield bool(_item.forwards)


def _split(model: Any, trunk: nn.Module, blocks: list[nn.Module], patches: ExitStack) -> None:
    def replace(module: nn.Module, function: Original) -> None:
        if module not in _item.forwards:
            _item.forwards[module] = module.forward
            method = types.MethodType(function, module)
            patches.enter_context(SPLIT_TORCH.overriding(module, forward=method))

    replace(trunk, _run_trunk)
    for block in blocks:
        replace(block, _run_block)
    sublayers = []
    try:
        sublayers = tensor_plan.sublayers_of(model, blocks) if group.current.cuts_layers else []
    except Refusal as refusal:  # The item may only generate with this model, or not call it.
        _item.refusals.update(dict.fromkeys(blocks, str(refusal)))
    for sublayer in sublayers:
        _item.sublayers[sublayer.module] = sublayer
        replace(sublayer.module, _run_sublayer)
        for module in (*sublayer.linears, *sublayer.outputs):
            replace(module, _run_planned)
    # The check of the blocks shows that their layers, such as a norm, work token by token.
    inner = {each for block in blocks for each in block.modules()}
    kinds = {nn.Linear, *(type(each) for each in inner if each._parameters and not each._modules)}
    for module in model.modules():
        if type(module) in kinds and module not in inner and "forward" not in vars(module):
            replace(module, _run_layer)
    if hasattr(model, "generate") and loss.is_standard(model.loss_function):
        function = _loss_for(model.loss_function)
        patches.enter_context(SPLIT_MODELS.overriding(model, _loss_function=function))


@functools.cache
def _loss_for(standard: Original) -> Original:
    """Returns the same object each time, since Dynamo guards it."""
    return functools.partial(loss.split_loss, standard)


def _eager(function: Original) -> Original:
    """Ends a graph of `torch.compile` at this function, whose callees are compiled on their own."""
    never_compile(function, with_callees=False)
    disabled: Original = torch.compiler.disable(function, recursive=False)  # type: ignore[no-untyped-call]
    return disabled


@_eager
def _run_trunk(trunk: nn.Module, *arguments: Any, **keywords: Any) -> Any:
    _enter_trunk([*arguments, *keywords.values()], bool(keywords.get("use_cache")))
    try:
        output = _item.forwards[trunk](*arguments, **keywords)
    finally:
        _item.may_drop_cache = False
    _leave_trunk(trunk, output)
    return output


def _enter_trunk(inputs: list[Any], asks_for_cache: bool) -> None:
    _item.may_drop_cache = not (asks_for_cache or any(isinstance(x, Cache) for x in inputs))
    _item.dropped_cache = None
    _item.shape = ()
    if not any(isinstance(each, Cache) for each in inputs):
        tensors = (each for each in inputs if isinstance(each, Tensor))
        group.current.expect_equal(list(map(_summary_of, tensors)), "inputs for the model")


def _summary_of(tensor: Tensor) -> object:
    """Returns something small that differs if a model's input does."""
    if tensor.ndim > 3 or (tensor.is_floating_point() and not process.is_deterministic()):
        return list(tensor.shape)
    return tensor.detach().sum(-1) if tensor.ndim == 3 else tensor.detach()


def _leave_trunk(trunk: nn.Module, output: Any) -> None:
    """Completes or refuses what transformers has recorded within the blocks."""
    if _item.dropped_cache is not None:
        vars(_item.dropped_cache).clear()
        _item.dropped_cache.__class__ = _DroppedCache  # type: ignore[assignment]
        _item.dropped_cache = None
    if not _item.shape:
        return
    batch, length = _item.shape
    for name, value in list(output.items() if isinstance(output, Mapping) else enumerate(output)):
        if not isinstance(value, tuple) or name == "hidden_states":
            continue
        if name != "router_logits":
            raise Refusal(
                f"{type(trunk).__name__} returns `{name}` from within its blocks, of which each "
                f"worker has only a part under {group.current.option}; do not ask for that output"
            )
        by_layer = (joined(each.reshape(batch, -1, each.size(-1)), length) for each in value)
        output[name] = tuple(
            gathered(whole).view(*own.shape[:-2], -1, own.size(-1))
            for own, whole in zip(value, by_layer)
        )


class _DroppedCache:
    """Takes the place of a key/value cache that the model has made without being asked."""

    def __getattr__(self, name: str) -> NoReturn:
        if name != "layers" and (name.startswith("__") or not hasattr(Cache, name)):
            raise AttributeError(name)
        raise Refusal(
            f"{script_location()} uses a model's key/value cache, which a split pass has not "
            "filled. Pass use_cache=True to the call that makes the cache, which is then not split"
        )


@_eager
def _run_block(block: nn.Module, *arguments: Any, **keywords: Any) -> Any:
    forward = _item.forwards[block]
    with ExitStack() as stack:
        if group.current.cuts_layers and block not in _item.refusals:
            keywords[attention.KEYWORD] = None
            _item.sequence.clear()
            stack.callback(setattr, _item, "sequence", [None])
        prepared = _prepare(block, arguments, keywords, stack)
        if prepared is None:
            return forward(*arguments, **keywords)
        call, hidden, own = prepared
        output = call.run(forward, hidden, own)
    return call.join(output)


def _prepare(
    block: nn.Module, arguments: tuple[Any, ...], keywords: dict[str, Any], stack: ExitStack
) -> tuple[BlockCall, Tensor, dict[str, Any]] | None:
    """Returns the call with its inputs for this rank, or None if the call needs all tokens."""
    call = BlockCall(block, arguments, keywords)
    if call.hidden.size(TOKENS) < group.current.size:
        return None
    for name, cache in call.arguments.items():
        if isinstance(cache, Cache):
            if not _item.may_drop_cache:
                _warn_of_cache()
                return None
            _item.dropped_cache = cache
            call.arguments[name] = None
    if block in _item.refusals:
        raise Refusal(_item.refusals[block])
    modules = list(block.modules())
    obstacle = _hook_in(modules) or _trained_input(call)
    state = block.training, *map(type, modules)
    if not obstacle and state not in _checked.setdefault(block, set()):
        found = check.obstacle_of(call, _item.forwards[block])
        if found is None:
            return None
        obstacle = found
    if obstacle:
        raise Refusal(
            f"{group.current.option} cannot split {type(block).__name__}, since "
            f"{obstacle}. Use --shards instead ({_GUIDE})"
        )
    _checked[block].add(state)
    _item.shape = call.hidden.shape[:2]
    _item.parameters.update(id(x) for each in modules for x in each._parameters.values())
    if block.training:
        stack.enter_context(own_random_numbers(call.hidden.device))
    return call, *call.split()


def _warn_of_cache() -> None:
    if torch.is_grad_enabled():
        text = "a training pass asks for a key/value cache, so its tokens are not split"
        warn = functools.partial(process.worker().warn, Cost(f"{text}; pass use_cache=False"))
        notes.agree("a cache in a split model", warn)


def _hook_in(modules: list[nn.Module]) -> str:
    """Names a hook that would see only this rank's tokens. Those of the first module see all."""
    for module in modules:
        if any(each is not None and each._backward_hooks for each in module._parameters.values()):
            return f"a parameter of its {type(module).__name__} has a hook"
    for module in modules[1:]:
        tables = module._forward_pre_hooks, module._backward_pre_hooks, module._backward_hooks
        # With hooks of its own, transformers records the outputs that `_leave_trunk` handles.
        origins = (str(getattr(x, "__module__", "")) for x in module._forward_hooks.values())
        if any(tables) or not all(each.startswith("transformers.") for each in origins):
            return f"its {type(module).__name__} has a hook"
    return ""


def _trained_input(call: BlockCall) -> str:
    """Names an input whose gradient would differ between the ranks."""
    rest = call.arguments
    if not group.current.cuts_layers:
        rest = call.map_tokens(lambda tensor, _: tensor.detach())
    for name, value in rest.items():
        if any(isinstance(each, Tensor) and each.requires_grad for each in leaves_of(value)):
            return f"its input `{name}` needs a gradient"
    return ""


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _run_sublayer(module: nn.Module, *arguments: Any, **keywords: Any) -> Any:
    """An MLP gets no keywords, so it follows the attention before it, also in a recomputation."""
    forward = _item.forwards[module]
    if attention.KEYWORD in keywords:
        _item.sequence = [keywords[attention.KEYWORD]]
    if not _item.sequence:
        raise tensor_plan.unusable("it does not cut attention by columns and then by rows")
    if (sequence := _item.sequence[0]) is None:
        return forward(*arguments, **keywords)
    call = BlockCall(module, arguments, keywords)
    hidden = tensor_plan.all_tokens(call.hidden, sequence.length)
    _item.sublayer = _item.sublayers[module]
    try:
        return call.run(forward, hidden, call.arguments)
    finally:
        _item.sublayer = None


def _run_planned(module: nn.Module, values: Tensor, *others: Any, **keywords: Any) -> Any:
    sublayer = _item.sublayer
    if sublayer and module in sublayer.linears:
        output = tensor_plan.run_linear(module, values, sublayer.linears[module])
    else:
        output = _item.forwards[module](values, *others, **keywords)
    is_term = sublayer and module in sublayer.outputs
    return tensor_plan.summed_own_tokens(output) if is_term else output


@_eager
def _run_layer(layer: nn.Module, *arguments: Any, **keywords: Any) -> Any:
    """Keeps the tokens split in the final norm and in the head."""
    forward = _item.forwards[layer]
    own = None if keywords else _own_input(layer, arguments)
    if own is None:
        return forward(*arguments, **keywords)
    return joined(forward(own), arguments[0].size(TOKENS))


def _own_input(layer: nn.Module, arguments: tuple[Any, ...]) -> Tensor | None:
    if len(arguments) == 1 and is_split(arguments[0]) and _may_split(list(layer.parameters())):
        return own_tokens(arguments[0])
    return None


def _may_split(parameters: list[Any]) -> bool:
    """Whether a layer outside the blocks may give these parameters only a part of a gradient."""
    if any(each._backward_hooks for each in parameters):
        return False
    _item.parameters.update(map(id, parameters))
    return True


def _refuse_partial_gradients(run: Original, *arguments: Any, **keywords: Any) -> Any:
    """Wraps autograd's engine, whose fifth argument is what `torch.autograd.grad` asks for."""
    if not keywords["accumulate_grad"] and _item.parameters & set(map(id, arguments[4])):
        raise Refusal(
            f"{script_location()} asks torch.autograd.grad for a parameter's gradient, of which "
            f"each worker has only a part under {group.current.option}. Use backward(), or --shards"
        )
    return run(*arguments, **keywords)


for _function in (_enter_trunk, _leave_trunk, _prepare, _own_input, joined, BlockCall.join):
    never_compile(_function)
never_compile(BlockCall.run, with_callees=False)
never_compile(own_random_numbers.__wrapped__)  # type: ignore[attr-defined]
