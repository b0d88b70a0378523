"""ShardedTensor, which one worker of a replica (the *owner*) stores, and every worker can use.

The tensor has the same shape, dtype and place in autograd on all workers. How an operator runs
depends on where the script calls it:

- In an item, such as a microbatch, the operator runs on gathered copies. Views and casts to a
  narrower dtype stay lazy, so autograd saves no weights, and weights travel in the compute dtype.
- Outside items, all workers call the operator. If its written tensors, or else its inputs, have
  one owner, only that owner computes, and the result is sharded too. This shards any optimizer.
- Fused experts and very large matrices are sliced among several owners. An element-wise operator
  then runs on each owner, and a reduction to a scalar runs on the first owner.
- In all other cases, every worker gathers the tensors and runs the operator.
"""

from __future__ import annotations

import functools
import itertools
import re
import types
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch._ops import OpOverload
from torch.multiprocessing.reductions import StorageWeakRef

from teson.launch import Refusal

from .layouts import (
    Geometry,
    geometry_after,
    map_tensors,
    on_meta,
    result_like,
    tensors_in,
)
from .shard_group import Owner, ShardedStorage, ShardGroup, StorageRef, ranks_of
from .sliced import runs_by_slice

_aten = torch.ops.aten
_COMPOSITE = torch._C.DispatchKey.CompositeImplicitAutograd
_OVER_LISTS = re.compile(r"_(amp_)?foreach_|_fused_(adam|sgd|adagrad)")
# These gathered copies keep `data_ptr()` valid until the next call of the job begins or ends.
_lent: dict[tuple[StorageRef, int], torch.Tensor] = {}
_NO_MATRICES = torch.empty(0, 0, 0, dtype=torch.uint8, device="cpu")


class _Cast:
    def __init__(self, source: torch.dtype, target: torch.dtype) -> None:
        self.dtypes = source, target
        self.copy: torch.Tensor | None = None  # the cast's values, once an operator writes to it


class ShardedTensor(torch.Tensor):
    backing: ShardedStorage
    _cast: _Cast | None
    _geometry: Geometry  # This copy is faster to read than torch's properties.
    _is_param = False  # torch sets this attribute on a parameter.
    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    @staticmethod
    def over(
        storage: ShardedStorage, geometry: Geometry, cast: _Cast | None = None
    ) -> ShardedTensor:
        """Returns a view of `storage`, or of its `cast`."""
        shape, strides, offset, dtype = geometry
        tensor: ShardedTensor = torch.Tensor._make_wrapper_subclass(
            ShardedTensor, shape, strides, offset, dtype=dtype, device=storage.device
        )
        torch._C._set_throw_on_mutable_data_ptr(tensor)
        tensor.backing = storage
        tensor._cast = cast
        tensor._geometry = geometry
        return tensor

    @staticmethod
    def of(
        group: ShardGroup, owner: Owner, like: torch.Tensor, device: torch.device, values: Any
    ) -> ShardedTensor:
        """Returns a new sharded tensor with the shape and dtype of `like`.

        Only an owner needs `values`, which is its slice if there are several owners. The new tensor
        takes over the memory of `values` if the layouts match."""
        like = on_meta(torch.empty_like, like)
        data = None
        owners = ranks_of(owner)
        own = like if len(owners) == 1 else like.chunk(len(owners))[0]
        if group.rank in owners:
            assert (values.shape, values.dtype) == (own.shape, own.dtype)
            memory = values.untyped_storage()
            fits = values.stride() == own.stride() and memory.nbytes() == own.nbytes
            if not fits or not memory.resizable():  # A mapped file would stay in memory.
                values = torch.empty_like(own, device=device).copy_(values)
            data = values.detach().as_strided((own.numel(),), (1,)).view(torch.uint8)
        geometry = Geometry.of(like)
        return ShardedTensor.over(ShardedStorage(group, owner, geometry, device, data), geometry)

    @staticmethod
    def in_place_of(group: ShardGroup, owner: int, tensor: torch.Tensor) -> ShardedTensor:
        """Shards an ordinary tensor that all workers have, and remembers its former memory."""
        values = tensor.detach()
        sharded = ShardedTensor.of(group, owner, values, values.device, values)
        if (memory := values.untyped_storage()).resizable():  # and not a mapped file
            sharded.backing.source = StorageWeakRef(memory)  # type: ignore[no-untyped-call]
        return sharded

    @property
    def part(self) -> StorageRef:
        return StorageRef(self.backing.number, self._cast.dtypes if self._cast else ())

    @property
    def is_stored_parameter(self) -> bool:
        """Whether this tensor is a parameter itself, and not a lazy cast of a parameter."""
        return self._is_param and self._cast is None

    @property
    def is_sliced(self) -> bool:
        """Whether this tensor's rows are divided evenly among several owners."""
        slices = len(self.backing.owners)
        is_whole = self.nbytes == self.backing.size and self.is_contiguous() and self.ndim > 0
        return slices > 1 and is_whole and len(self) % slices == 0

    @property
    def is_local(self) -> bool:
        """Whether `local` can be called. Not every view of a sliced tensor is sliced."""
        return len(self.backing.owners) == 1 or self.is_sliced

    def within(self, data: torch.Tensor) -> torch.Tensor:
        """Returns this tensor as an ordinary view of `data`, the gathered bytes of its `part`."""
        return self._geometry.view_of(data)

    def within_cast(self, data: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        """Returns this tensor as a view of `data`, the bytes of its storage cast to `dtype`."""
        return data.view(dtype).as_strided(*self._geometry[:3])

    def laid_out_like(self, like: torch.Tensor) -> ShardedTensor:
        """Returns another view of the same bytes."""
        return ShardedTensor.over(self.backing, Geometry.of(like), self._cast)

    def local(self) -> torch.Tensor | None:
        """Returns this worker's part as an ordinary tensor, or None if it is no owner."""
        data: torch.Tensor | None = self.backing.data
        if data is None or len(self.backing.owners) == 1:
            return None if data is None else self.backing.view(self._geometry)
        assert self.is_sliced
        return data.view(self.dtype).view(-1, *self.shape[1:])

    def _become(self, other: torch.Tensor) -> None:
        if not isinstance(other, ShardedTensor):
            other = ShardedTensor.in_place_of(self.backing.group, self.backing.owners[0], other)
        if other.backing is not self.backing and self.backing.group.in_wave:
            raise self.backing.group.written_alone(self.backing)
        other.backing.placed_among = max(other.backing.placed_among, self.backing.placed_among)
        self.backing.is_replaced = True
        other.backing.is_replaced = False
        torch.Tensor.data.__set__(self, other)  # type: ignore[attr-defined]
        self.backing = other.backing
        self._cast = other._cast
        self._geometry = other._geometry

    data = property(torch.Tensor.data.__get__, _become)  # type: ignore[attr-defined]

    @classmethod
    def __torch_dispatch__(cls, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        return _rule_for(func)(func, args, kwargs or {})

    # The following methods access memory without going through `__torch_dispatch__`.
    def __repr__(self, *, tensor_contents: Any = None) -> str:  # type: ignore[override]
        return repr(full_tensor(self))

    def __format__(self, specification: str) -> str:
        return format(full_tensor(self), specification)

    def tolist(self) -> Any:
        return full_tensor(self).tolist()

    def numpy(self, *, force: bool = False) -> Any:
        array = full_tensor(self).clone().numpy(force=force)
        array.flags.writeable = False  # It is a copy.
        return array

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.as_this(full_tensor(self)).__reduce_ex__(protocol)  # type: ignore[no-untyped-call]

    def __deepcopy__(self, memo: dict[int, Any]) -> torch.Tensor:
        storage = self.backing
        if storage.group.in_wave or not self.is_local:
            return self.as_this(full_tensor(self).clone())
        values = None if (local := self.local()) is None else local.clone()
        copy = ShardedTensor.of(storage.group, storage.owner, self, self.device, values)
        copy.backing.placed_among = storage.placed_among
        return self.as_this(copy)

    def as_this(self, values: torch.Tensor) -> torch.Tensor:
        """Returns `values` as a parameter if this is one, and with its `requires_grad`."""
        if isinstance(self, torch.nn.Parameter):
            return torch.nn.Parameter(values, self.requires_grad)
        return values.requires_grad_(self.requires_grad)

    def data_ptr(self) -> int:
        key = self.part, self.backing.version
        if key not in _lent:
            _lent[key] = _bytes_of([self])[0]
        return self.within(_lent[key]).data_ptr()

    def untyped_storage(self) -> Any:
        """Returns a stand-in with just enough to tell tied weights from others."""
        storage = self.backing
        return types.SimpleNamespace(data_ptr=lambda: -storage.number, nbytes=lambda: storage.size)


def full_tensor(tensor: torch.Tensor) -> torch.Tensor:
    """Returns an ordinary tensor for reading, and gathers the values if they are sharded."""
    if not isinstance(tensor, ShardedTensor):
        return tensor
    if tensor._cast and tensor._cast.copy is not None:
        return tensor.within(tensor._cast.copy)
    part = tensor.part
    return tensor.within(tensor.backing.group.reader([part])(part))


def through_autocast(weight: ShardedTensor) -> torch.Tensor:
    """Gathers a weight in autocast's dtype, with autocast's cached cast as its place in autograd.

    Only an operator can reach that cache. This one adds no products, and passes its gradient on."""
    return torch.addbmm(weight, _NO_MATRICES, _NO_MATRICES)


def _add_products(func: OpOverload, args: Any, kwargs: Any) -> Any:
    if args[1] is not _NO_MATRICES:
        return _read(func, args, kwargs)
    values = full_tensor(args[0])
    return values.clone() if values.is_inference() else values


def owner_of(tensor: torch.Tensor) -> Owner | None:
    return tensor.backing.owner if type(tensor) is ShardedTensor else None


def geometry_of(tensor: ShardedTensor) -> Geometry:
    """Returns the same as `Geometry.of`, in less time."""
    return tensor._geometry


def forget_pointers() -> None:
    _lent.clear()


def _bytes_of(tensors: list[ShardedTensor]) -> list[torch.Tensor]:
    if not tensors:
        return []
    group = tensors[0].backing.group
    read = group.reader([each.part for each in tensors])
    copies = (each._cast.copy if each._cast else None for each in tensors)
    return [read(each.part) if copy is None else copy for each, copy in zip(tensors, copies)]


def _sharded(tensors: list[torch.Tensor]) -> list[ShardedTensor]:
    return [each for each in tensors if isinstance(each, ShardedTensor)]


class _Schema(NamedTuple):
    """What an operator declares. torch's own schema is slow to read."""

    written: dict[int, str]  # the names of the arguments that the operator writes, by position
    results: int
    is_random: bool


@functools.cache
def _schema_of(func: OpOverload) -> _Schema:
    arguments = enumerate(func._schema.arguments)
    return _Schema(
        written={
            i: each.name for i, each in arguments if each.alias_info and each.alias_info.is_write
        },
        results=len(func._schema.returns),
        is_random=torch.Tag.nondeterministic_seeded in func.tags,
    )


def _written(func: OpOverload, args: Any, kwargs: Any) -> list[torch.Tensor]:
    places = _schema_of(func).written.items()
    return tensors_in([args[i] if i < len(args) else kwargs.get(name) for i, name in places])


@functools.cache
def _rule_for(func: OpOverload) -> Callable[[Any, Any, Any], Any]:
    if func.is_view and func.has_kernel_for_dispatch_key(_COMPOSITE):
        # Inference mode does not decompose `reshape` or `to`, although both may copy.
        return lambda func, args, kwargs: func._op_dk(_COMPOSITE, *args, **kwargs)
    if func in (_aten._conj.default, _aten._neg_view.default):  # Geometry lacks these flags.
        return lambda func, args, _: func(full_tensor(args[0]))
    if func.is_view:
        return _view
    if torch.Tag.inplace_view in func.tags:
        return _view_in_place
    if _OVER_LISTS.match(func.__name__):
        return _for_each
    if func is _aten._to_copy.default:
        return _to_copy
    if func is _aten.addbmm.default:
        return _add_products
    return _compute if _schema_of(func).written else _read


def _read(func: OpOverload, args: Any, kwargs: Any) -> Any:
    """Runs an operator that writes no argument. This is the fast path for most of a pass."""
    for each in args:
        if type(each) is ShardedTensor and each.backing.group.in_wave:
            return func(*map(full_tensor, args), **kwargs)
    return _compute(func, args, kwargs)


def _to_copy(func: OpOverload, args: Any, kwargs: Any) -> Any:
    """In an item, the cast of a whole tensor to a narrower dtype is left to its owner."""
    (tensor,) = args
    storage = tensor.backing
    shape, strides, _, source = tensor._geometry
    target = kwargs.get("dtype") or source
    if (
        storage.group.in_wave
        and tensor._cast is None
        and target.is_floating_point
        and target.itemsize < source.itemsize
        and tensor.nbytes == storage.size
        and (tensor.is_contiguous() or strides == on_meta(torch.empty_like, tensor).stride())
        and kwargs.get("device") in (None, storage.device)
        and kwargs.get("memory_format") in (None, torch.preserve_format)
    ):
        geometry = Geometry(shape, strides, 0, target)
        return ShardedTensor.over(storage, geometry, _Cast(source, target))
    return _compute(func, args, kwargs)


def _view(func: OpOverload, args: Any, kwargs: Any) -> Any:
    base = args[0]
    if torch.is_inference_mode_enabled() != base.is_inference():
        with torch.inference_mode(base.is_inference()):
            return _view(func, args, kwargs)
    if func is _aten.t.default or func is _aten.detach.default:  # Most views in a pass are these.
        return ShardedTensor.over(base.backing, geometry_after(func, base._geometry), base._cast)
    views = on_meta(func, *args, **kwargs)
    return map_tensors(base.laid_out_like, views)


def _view_in_place(func: OpOverload, args: Any, kwargs: Any) -> Any:
    target = args[0]
    if isinstance(target, ShardedTensor) and func is _aten.set_.source_Tensor:
        target._become(args[1])
    elif isinstance(target, ShardedTensor) and not func.__name__.startswith(("set_", "resize")):
        target._become(_view(func, args, kwargs))
    else:
        raise Refusal(f"{func} cannot take a sharded parameter; assign to its .data instead")
    return target


def _for_each(func: OpOverload, args: Any, kwargs: Any) -> Any:
    """Runs a foreach or fused operator: updates and norms by owner, the rest tensor by tensor."""
    count = len(args[0])
    lists = {i for i, x in enumerate(args) if isinstance(x, (list, tuple)) and len(x) == count}

    def chosen(indices: list[int]) -> list[Any]:
        return [[x[index] for index in indices] if i in lists else x for i, x in enumerate(args)]

    schema = _schema_of(func)
    is_norm = func is _aten._foreach_norm.Scalar
    if is_norm and len(sharded := _sharded(args[0])) < count:  # as in clipping with experts
        plain = [each for each in args[0] if not isinstance(each, ShardedTensor)]
        of_plain = iter(func(plain, *args[1:], **kwargs))
        of_sharded = iter(_for_each(func, (sharded, *args[1:]), kwargs))
        return [next(of_sharded if isinstance(x, ShardedTensor) else of_plain) for x in args[0]]
    batches = _by_owner(func, args, lists) if is_norm or not schema.results else []
    if is_norm and batches:
        return _norms(func, args, kwargs, batches)
    results: list[torch.Tensor] = []
    written = lists & schema.written.keys()
    rest = [None if index in lists else each for index, each in enumerate(args)]
    # If no other argument needs a transfer, each owner updates alone. All workers bump versions.
    is_separable = batches and not (
        _written(func, rest, kwargs) or _sharded(tensors_in((rest, kwargs)))
    )
    for indices in batches or [[index] for index in range(count)]:
        if is_separable and isinstance(owner_of(first := args[0][indices[0]]), int):
            if first.backing.data is not None:
                func(*map_tensors(_own, chosen(indices)), **kwargs)
            for argument, index in itertools.product(written, indices):
                args[argument][index].backing.version += 1
            continue
        some = chosen(indices)
        is_sharded = batches or _sharded(tensors_in((some, kwargs)))
        results += tensors_in(_compute(func, some, kwargs) if is_sharded else func(*some, **kwargs))
    return results if schema.results else None


def _by_owner(func: OpOverload, args: Any, lists: set[int]) -> list[list[int]]:
    """Groups a foreach operator's list indices by owner, or returns [] if owners must communicate.

    `lists` has the positions of the list arguments in `args`."""
    must_be_sharded = {0, *_schema_of(func).written}
    owners = list(map(owner_of, args[0]))
    if None in owners or not args[0][0].backing.group.in_lockstep:
        return []
    for index in lists - {0}:
        found = list(map(owner_of, args[index]))
        if index not in must_be_sharded:
            found = [first if each is None else each for first, each in zip(owners, found)]
        if found != owners:
            return []
    batches: dict[object, list[int]] = {}
    for index, (owner, tensor) in enumerate(zip(owners, args[0])):
        key = (
            (owner, tensor._geometry.dtype, tensor.backing.device) if type(owner) is int else index
        )
        batches.setdefault(key, []).append(index)
    return list(batches.values())


def _norms(
    func: OpOverload, args: Any, kwargs: Any, batches: list[list[int]]
) -> list[torch.Tensor]:
    """Returns the norms as ordinary tensors on every worker, with one exchange for all owners."""
    tensors, *options = args
    own: list[tuple[int, float]] = []
    by_kind: dict[object, list[int]] = {}
    for indices in batches:
        some = [tensors[index] for index in indices]
        by_kind.setdefault((some[0].dtype, some[0].device), []).extend(indices)
        if norms := _run_on(some[0].backing.owners[0], func, [some, *options], kwargs, some):
            own += zip(indices, torch.stack(norms).tolist())

    values = [0.0] * len(tensors)
    for index, value in itertools.chain(*tensors[0].backing.group.barrier(own)):
        values[index] = value

    results: dict[int, torch.Tensor] = {}
    for indices in by_kind.values():
        first = tensors[indices[0]]
        dtype = on_meta(func, [first], *options, **kwargs)[0].dtype
        vector = torch.tensor([values[index] for index in indices], dtype=dtype, device="cpu")
        results.update(zip(indices, vector.to(first.device, non_blocking=True).unbind()))
    return [results[index] for index in range(len(tensors))]


def _compute(func: OpOverload, args: Any, kwargs: Any) -> Any:
    tensors = tensors_in((args, kwargs))
    written = _written(func, args, kwargs)
    sharded = _sharded(tensors)
    targets = _sharded(written)
    group = sharded[0].backing.group
    if group.in_wave:
        return _compute_in_item(func, args, kwargs, sharded, targets)
    owners = {each.backing.owners[0] for each in targets or sharded}
    _, results, is_random = _schema_of(func)
    if any(len(each.backing.owners) > 1 for each in sharded):
        result = _compute_sliced(func, args, kwargs, tensors, written)
    elif is_random and len(tensors) == len(targets) == 1:
        # The operator overwrites its tensor. All workers draw, so that their generators stay equal.
        local = targets[0].local()
        if local is None:
            view = targets[0]
            local = torch.empty_strided(
                view.shape, view.stride(), dtype=view.dtype, device=view.device
            )
        func(local, *args[1:], **kwargs)
        result = args[0]
    elif len(owners) == 1 and not is_random and (small := _side_results(func, written)):
        owner = owners.pop()
        result = _run_on(owner, func, args, kwargs, sharded)
        copies = [ShardedTensor.of(group, owner, each, each.device, each.clone()) for each in small]
        for each, copy, data in zip(small, copies, _bytes_of(copies)):
            each.copy_(copy.within(data))
    elif len(owners) > 1 or is_random or len(targets) < len(written):
        result = _run(func, args, kwargs, sharded, _bytes_of(sharded))
    elif written and results <= 1:
        _run_on(owners.pop(), func, args, kwargs, sharded)
        result = written[0] if results else None
    elif (
        not written
        and group.in_lockstep
        and all(isinstance(each, ShardedTensor) or each.ndim == 0 for each in tensors)
        and (like := result_like(func, args, kwargs)) is not None
    ):
        owner = owners.pop()
        values = _run_on(owner, func, args, kwargs, sharded)
        result = _result_on(owner, like, kwargs, sharded[0], values)
    else:
        result = _run(func, args, kwargs, sharded, _bytes_of(sharded))
    for target in targets:
        target.backing.version += 1
    return result


def _side_results(func: OpOverload, written: list[torch.Tensor]) -> list[torch.Tensor]:
    """Returns the small ordinary tensors that an update of sharded tensors also writes.

    Examples are a GradScaler's flag and an 8-bit optimizer's scales. The owner sends these results,
    so that the other workers need not gather the operands."""
    targets = _sharded(written)
    if not targets or _schema_of(func).results or not targets[0].backing.group.in_lockstep:
        return []
    others = [each for each in written if not isinstance(each, ShardedTensor)]
    size = sum(each.nbytes for each in targets)
    return others if all(0 < each.nbytes < size for each in others) else []


def _compute_sliced(
    func: OpOverload,
    args: Any,
    kwargs: Any,
    tensors: list[torch.Tensor],
    written: list[torch.Tensor],
) -> Any:
    sharded = _sharded(tensors)
    first = next(each for each in sharded if len(each.backing.owners) > 1)
    storage = first.backing
    scalars = [each for each in sharded if each.ndim == 0]

    def is_alike(tensor: torch.Tensor) -> bool:
        if isinstance(tensor, ShardedTensor):
            return tensor.is_sliced and (tensor.shape, tensor.backing.owner) == (
                first.shape,
                storage.owner,
            )
        return tensor.shape == first.shape and tensor.is_contiguous()

    like = None if written or not storage.group.in_lockstep else result_like(func, args, kwargs)
    if like is not None and like.ndim == 0 and not _schema_of(func).is_random:
        owner = storage.owners[0]
        return _result_on(owner, like, kwargs, first, _run_on(owner, func, args, kwargs, sharded))
    if not (
        all(each.ndim == 0 or is_alike(each) for each in (first, *tensors))
        and all(isinstance(each, ShardedTensor) and each.is_sliced for each in written)
        and (written or (like is not None and like.is_contiguous()))
        and first.ndim > 0
        and runs_by_slice(func, first, len(storage.owners))
    ):
        data = _bytes_of(sharded)
        result = _run(func, args, kwargs, sharded, data)
        for each, changed in zip(sharded, data):
            is_copy = len(each.backing.owners) > 1 and each.backing.data is not None
            if is_copy and any(each is target for target in written):
                each.backing.data.copy_(each.backing.own_slice(changed))
        return result
    plain = dict(zip(map(id, scalars), map(ShardedTensor.within, scalars, _bytes_of(scalars))))

    def own(tensor: torch.Tensor) -> Any:
        if tensor.ndim == 0:
            return plain.get(id(tensor), tensor)
        return tensor.local() if isinstance(tensor, ShardedTensor) else storage.own_slice(tensor)

    values = None
    if storage.data is not None:
        own_args, own_kwargs = map_tensors(own, (args, kwargs))
        values = func(*own_args, **own_kwargs)
    if like is None:
        return written[0] if _schema_of(func).results else None
    return _result_on(storage.owner, like, kwargs, first, values)


def _result_on(
    owner: Owner, like: torch.Tensor, options: Any, operand: ShardedTensor, values: Any
) -> ShardedTensor:
    device = operand.backing.device
    if options.get("device"):  # It may lack an index.
        device = torch.empty(0, device=options["device"]).device
    values = values[0] if isinstance(values, list) else values
    return ShardedTensor.of(operand.backing.group, owner, like, device, values)


def _compute_in_item(
    func: OpOverload,
    args: Any,
    kwargs: Any,
    sharded: list[ShardedTensor],
    targets: list[ShardedTensor],
) -> Any:
    data = _bytes_of(sharded)
    before = {id(each): bytes_ for each, bytes_ in zip(sharded, data)} if targets else {}
    after = {id(each): before[id(each)].clone() for each in targets}
    data = [after.get(id(each), bytes_) for each, bytes_ in zip(sharded, data)]
    result = _run(func, args, kwargs, sharded, data)
    for target in targets:
        if target._cast is not None:
            target._cast.copy = after[id(target)]
        elif not torch.equal(before[id(target)], after[id(target)]):  # Gemma 3n clamps a weight.
            raise target.backing.group.written_alone(target.backing)
    return result


def _run(
    func: OpOverload, args: Any, kwargs: Any, sharded: list[ShardedTensor], data: list[torch.Tensor]
) -> Any:
    plain = {id(each): each.within(bytes_) for each, bytes_ in zip(sharded, data)}
    args, kwargs = map_tensors(lambda each: plain.get(id(each), each), (args, kwargs))
    result = func(*args, **kwargs)
    return next((each for each in sharded if plain[id(each)] is result), result)


def _run_on(
    owner: int, func: OpOverload, args: Any, kwargs: Any, sharded: list[ShardedTensor]
) -> Any:
    group = sharded[0].backing.group
    is_here = owner == group.rank
    if all(each.backing.owner == owner for each in sharded):
        return func(*map_tensors(_own, args), **map_tensors(_own, kwargs)) if is_here else None
    found = group.fetch([each.part for each in sharded] if is_here else ())
    if not is_here:
        return None
    return _run(func, args, kwargs, sharded, [found[each.part] for each in sharded])


def _own(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the ordinary tensor for an operand that this worker has whole."""
    return tensor.backing.view(tensor._geometry) if isinstance(tensor, ShardedTensor) else tensor
