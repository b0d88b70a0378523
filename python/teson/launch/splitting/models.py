"""Splits the tokens within the kept models of transformers, for the length of one item.

Each split module gets a `forward` of its own, which takes and returns whole tensors or
SplitTensors. So the code between the modules, and their hooks, see what they see in plain Python.
Outside items the models are as the script has built them.
"""

from __future__ import annotations

import dataclasses
import functools
import types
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
from teson.launch.runtime import process
from teson.launch.runtime.call_site import script_location
from teson.launch.tensor.sharded_compile import never_compile

from . import attention, choice, group, loss, mixers, tensor_plan
from .block_call import BlockCall, own_random_numbers, seeded
from .fused_head import splitting_fused_head
from .split_tensor import TOKENS, gathered, is_split, joined, own_tokens


@dataclasses.dataclass
class _Item:
    """What the split modules share during one item."""

    forwards: dict[nn.Module, Original] = dataclasses.field(default_factory=dict)  # the originals
    parameters: set[int] = dataclasses.field(default_factory=set)  # of the calls that were split
    mixers: set[nn.Module] = dataclasses.field(default_factory=set)
    # The checks of the blocks have shown that these kinds of layer work token by token.
    by_token: set[type] = dataclasses.field(default_factory=lambda: {nn.Linear})
    remembering: set[Original] = dataclasses.field(default_factory=set)  # checkpoint functions
    patches: ExitStack = dataclasses.field(default_factory=ExitStack)
    # The next fields describe the running call of a trunk, the model that has the blocks.
    may_drop_cache: bool = False
    dropped_cache: Cache | None = None
    shape: tuple[int, ...] = ()  # the batch and the length, once a block has been split
    # The rest is for tensor parallelism.
    sublayer: tensor_plan.Sublayer | None = None  # the one that is running split
    sublayers: dict[nn.Module, tensor_plan.Sublayer] = dataclasses.field(default_factory=dict)
    unplanned: dict[nn.Module, str] = dataclasses.field(default_factory=dict)  # why, by block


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


def _size_of(modules: Iterable[nn.Module]) -> int:
    return sum(each.numel() for module in modules for each in module.parameters())


@contextmanager
def splitting(roots: Iterable[nn.Module]) -> Iterator[bool]:
    """Splits the largest list of blocks in each model. Yields whether there is any."""
    global _item
    attention.adapt()
    _item = _Item()
    with _item.patches as patches:
        for table in (_item.forwards, _item.mixers, _item.sublayers, _item.unplanned):
            patches.callback(table.clear)
        for model in dict.fromkeys(x for root in roots for x in _outermost(root, PreTrainedModel)):
            if stacks := list(_stacks_in(model, model)):
                if len(stacks) > 1:
                    stacks.sort(key=lambda stack: -_size_of(stack[1]))
                _split(model, *stacks[0])
        patches.enter_context(splitting_fused_head(_may_split))
        path = "torch.autograd:_engine_run_backward"
        patches.enter_context(SPLIT_TORCH.wrapping(path, _refuse_partial_gradients))
        yield bool(_item.forwards)


def _split(model: Any, trunk: nn.Module, blocks: list[nn.Module]) -> None:
    patches = _item.patches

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
    except tensor_plan.UnusablePlan as reason:
        _item.unplanned.update(dict.fromkeys(blocks, str(reason)))
    for sublayer in sublayers:
        _item.sublayers[sublayer.module] = sublayer
        replace(sublayer.module, _run_sublayer)
        for module in (*sublayer.linears, *sublayer.outputs):
            replace(module, _run_planned)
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
        output[name] = tuple(_all_logits(each, batch, length) for each in value)


def _all_logits(own: Tensor, batch: int, length: int) -> Tensor:
    by_token = own.reshape(batch, -1, own.size(-1))
    if by_token.size(TOKENS) == length:  # This router has had all tokens.
        return own
    return gathered(joined(by_token, length)).view(*own.shape[:-2], -1, own.size(-1))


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
    call = BlockCall(block, arguments, keywords)
    if group.current.cuts_layers:
        call.arguments[attention.KEYWORD] = None
    with ExitStack() as stack:
        split = _prepare(call, stack)
        if split is None:
            return call.run(forward, call.hidden, call.arguments)
        output = call.run(forward, *split)
    return call.join(output)


def _prepare(call: BlockCall, stack: ExitStack) -> tuple[Tensor, dict[str, Any]] | None:
    """Returns the call's inputs for this rank, or None if the call needs all tokens."""
    block = call.block
    caches = {name: each for name, each in call.arguments.items() if isinstance(each, Cache)}
    call.arguments |= dict.fromkeys(caches)
    if not _can_split(call, has_cache=bool(caches)):
        call.arguments |= caches
        if is_split(call.hidden):
            call.hidden = gathered(call.hidden)
        mixers.count_once(stack)
        return None
    if call.mixer is not None and call.mixer not in _item.mixers:
        _item.mixers.add(call.mixer)
        _item.patches.enter_context(mixers.gathering(call.mixer))
    _follow_recomputation(call)
    _item.dropped_cache = next(iter(caches.values()), _item.dropped_cache)
    _item.shape = call.hidden.shape[:2]
    modules = set(block.modules())
    _item.parameters.update(id(x) for each in modules for x in each._parameters.values())
    _item.by_token.update(
        map(type, modules.difference(() if call.mixer is None else call.mixer.modules()))
    )
    stack.enter_context(own_random_numbers(call.hidden.device))
    return call.split()


def _can_split(call: BlockCall, has_cache: bool) -> bool:
    if call.hidden.size(TOKENS) < group.current.size:
        return False
    if has_cache and not _item.may_drop_cache:
        _warn_of_cache()
        return False
    return choice.choose(call, _item.forwards[call.block], _item.unplanned.get(call.block))


def _follow_recomputation(call: BlockCall) -> None:
    """The script may switch checkpointing off and on within an item, and so replace the wrapper."""
    function = vars(call.block).get("_gradient_checkpointing_func")
    if function and function not in _item.remembering:
        # A mixer would break the graph of a compiled block within its checkpoint.
        function = attention.remembering(function, may_compile=call.mixer is None)
        _item.remembering.add(function)
        overriding = SPLIT_MODELS.overriding(call.block, _gradient_checkpointing_func=function)
        _item.patches.enter_context(overriding)


def _warn_of_cache() -> None:
    if torch.is_grad_enabled():
        text = "a training pass asks for a key/value cache, so its tokens are not split"
        choice.warn_once(f"{text}; pass use_cache=False")


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _run_sublayer(module: nn.Module, *arguments: Any, **keywords: Any) -> Any:
    """An MLP gets no keywords, so it follows the attention before it, also in a recomputation."""
    forward = _item.forwards[module]
    sequence = keywords.get(attention.KEYWORD, attention.running)
    if sequence is None or sequence.cuts_layers:
        attention.running = sequence
    if sequence is None or not sequence.cuts_layers:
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
    is_by_token = len(arguments) == 1 and is_split(arguments[0]) and type(layer) in _item.by_token
    if is_by_token and _may_split(list(layer.parameters())):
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
    with attention.within(attention.running):  # A recomputed sublayer leaves its sequence there.
        return run(*arguments, **keywords)


for _function in (_enter_trunk, _leave_trunk, _prepare, _own_input, joined):
    never_compile(_function)
never_compile(BlockCall.__init__)
never_compile(BlockCall.join)
never_compile(BlockCall.run, with_callees=False)
never_compile(seeded.__wrapped__)  # type: ignore[attr-defined]
never_compile(attention.within.__wrapped__)  # type: ignore[attr-defined]
