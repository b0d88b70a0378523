"""The objects that a script keeps: what is compared between workers, saved and loaded."""

from __future__ import annotations

import ctypes
import hashlib
import random
import weakref
from collections.abc import Callable, Collection, Container, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import numpy
import torch
from torch.nn import Module
from torch.optim import Optimizer

from teson.common.devices import host_chunks
from teson.launch import NamedObjects, Refusal, StateDict
from teson.launch.tensor.elements import checksums, dense, hashes
from teson.launch.tensor.sharded_tensor import owner_of

from .model_index import ModelIndex, Weights, tensors_of
from .originals import OriginalTensors
from .values import (
    MODEL_PARTS,
    Digests,
    TensorNames,
    TensorSlot,
    ValueReader,
    ValueWriter,
    digest,
    restore,
    sampled,
)

_EXTRA = "_extra_state"
_WRAPPED_MAX = 64
Constants = dict[str, tuple[int, int]]  # the checksum and the hash of each frozen parameter
GENERATORS = (torch.Generator, random.Random, numpy.random.Generator, numpy.random.RandomState)


class UncomparedState:
    """State that may differ between workers, such as timings. The leader's copy is saved."""

    advice = (
        "hold it in an attribute of the Trainer or of a callback, "
        "as data or as an object that is made before the first step"
    )

    def enter_loop(self) -> None:
        """Is called as an outermost loop begins: after the census, and before any load."""

    def saved_whole(self) -> Collection[int]:
        """Returns the ids of the objects that the census need not save, nor bind again."""
        return ()

    def earlier_form(self, saved: StateDict) -> object:
        """If `saved` has an earlier release's form, returns the present tensors in that form."""

    def owners(self) -> list[tuple[str, object]]:
        """Returns the objects whose attributes it saves, with their names."""
        return []

    def prepare_save(self) -> None:
        """Is called before a `state_dict` that will be stored, which must be exact at any cost."""


def new_generator(cls: type) -> object:
    """Makes an instance of one of the GENERATORS."""
    return numpy.random.default_rng() if cls is numpy.random.Generator else cls()


def state_of(kept: Any) -> Any:
    """Returns the state of a generator, a container, or an object with a `state_dict`."""
    if isinstance(kept, (torch.Generator, numpy.random.RandomState)):
        return kept.get_state()
    if isinstance(kept, numpy.random.Generator):
        return kept.bit_generator.state
    if isinstance(kept, random.Random):
        return kept.getstate()
    return kept if isinstance(kept, (dict, list)) else kept.state_dict()


def load_state(kept: Any, state: Any) -> None:
    """Restores a result of `state_of` in place."""
    if isinstance(kept, (torch.Generator, numpy.random.RandomState)):
        kept.set_state(state)
    elif isinstance(kept, numpy.random.Generator):
        kept.bit_generator.state = state
    elif isinstance(kept, random.Random):
        kept.setstate(state)
    elif isinstance(kept, (dict, list)):
        restore(kept, state)
    elif isinstance(kept, Optimizer):
        groups = kept.param_groups  # The script may hold on to them, and loading makes new ones.
        kept.load_state_dict(state)
        for group, loaded in zip(groups, kept.param_groups):
            group.update(loaded)
        kept.param_groups[:] = groups
        if "state" not in state:
            return
        # load_state_dict has rounded fp32 state to the dtype of a bf16 parameter.
        for index, parameter in _parameters_of(kept).items():
            saved = state["state"].get(index)
            live = kept.state.get(parameter)
            if isinstance(saved, dict) and live:  # bitsandbytes saves under other keys.
                live.update({key: saved[key] for key in saved.keys() & live.keys()})
            elif saved is not None:
                kept.state[parameter] = saved
    else:
        kept.load_state_dict(state)


def saves_no_attributes(kept: object) -> bool:
    """Whether `kept` uses `Optimizer.state_dict`, which holds only `state` and `param_groups`."""
    return getattr(type(kept), "state_dict", None) is Optimizer.state_dict


def _parameters_of(optimizer: Optimizer) -> dict[Any, torch.Tensor]:
    return dict(enumerate(each for group in optimizer.param_groups for each in group["params"]))


def _read_state(kept: Optimizer, saved: StateDict, source: ValueReader) -> Any:
    """Reads an optimizer's tensors, each of which goes to the shard that owns its parameter."""
    if "state" not in saved:
        return source.load(saved)
    owners = {index: owner_of(each) for index, each in _parameters_of(kept).items()}
    state = {index: source.load(each, owners.get(index)) for index, each in saved["state"].items()}
    return source.load({**saved, "state": None}) | {"state": state}


def _settings_of(module: Module, latches: Container[str]) -> StateDict:
    """Returns a module's mode, its numbers such as a scheduled dropout rate, and extra state."""
    numbers = (item for item in vars(module).items() if type(item[1]) in (bool, int, float))
    settings = {key: each for key, each in numbers if key not in latches}
    settings["training"] = module.training  # TorchScript has it outside vars().
    if type(module).get_extra_state is not Module.get_extra_state:
        settings[_EXTRA] = module.get_extra_state()
    return settings


def _load_settings(module: Module, settings: StateDict) -> None:
    module.training = settings.pop("training", module.training)
    if _EXTRA in settings:
        module.set_extra_state(settings.pop(_EXTRA))
    for key, value in settings.items():
        # A private flag that a new module lacks is a latch that was set outside the items.
        if key in vars(module) or not (key.startswith("_") and isinstance(value, bool)):
            vars(module)[key] = value


def _constants_of(frozen: Mapping[str, torch.Tensor]) -> Constants:
    return dict(zip(frozen, zip(checksums(frozen.values()), hashes(frozen.values()))))


class StateRegistry:
    """The kept objects by name. Frozen parameters that never changed are compared, not saved."""

    def __init__(self, prepare: Callable[[Any], object] = lambda _: None) -> None:
        """`prepare` is called with each newly registered object."""
        self._prepare = prepare
        self.objects: NamedObjects = {}
        self.loaders: NamedObjects = {}  # torchdata's loaders, which their journals save
        # A trainer is not kept outside its training, but its evaluations have side effects too.
        self.evaluating: list[tuple[str, object]] = []
        self.function: object = None  # that of the running round, which may have bound arguments
        # Flags by which a module notes what it has set up in this process, such as its hooks.
        self.latches = weakref.WeakKeyDictionary[Module, set[str]]()
        self._constants: dict[str, Constants] = {}  # by object
        self._originals: dict[str, OriginalTensors] = {}
        self._retired: dict[str, tuple[weakref.ref[Any], Constants]] = {}
        self._index: ModelIndex | None = None
        self._loops = 0
        self.accepts_new_objects = False  # whether a load leaves those as the script has made them
        self.remedy = "begin again with --start-anew"

    def add(self, name: str, kept: Any, is_initial: bool) -> None:
        """Registers an object under `name`. Raises Refusal if it cannot be restored in place.

        `is_initial` means that no step has been taken, so a restarted worker has the same values.
        """
        parts: list[tuple[Any, Any]] = []
        if isinstance(kept, (dict, list, tuple)):
            parts += kept.items() if isinstance(kept, dict) else enumerate(kept)
        if parts and all(hasattr(part, "state_dict") for _, part in parts):
            for key, part in parts:
                self.add(f"{name}[{key!r}]", part, is_initial)
            return
        if isinstance(kept, torch.utils.data.DataLoader):
            if not hasattr(kept, "state_dict"):
                return
            if kept.state_dict.__module__.startswith("torchdata."):
                self.loaders[name] = kept
                self._prepare(kept)
                return
        has_methods = hasattr(kept, "state_dict") and hasattr(kept, "load_state_dict")
        if not has_methods and not isinstance(kept, (dict, list, torch.Tensor, *GENERATORS)):
            raise Refusal(
                f"job.keep({name}=...) cannot restore a {type(kept).__name__} in place; put it "
                "into a dict, or give it state_dict() and load_state_dict()"
            )
        if self.objects.get(name) is kept:
            return
        self.objects[name] = kept
        self._constants[name] = {}
        self._prepare(kept)
        self._originals[name] = OriginalTensors()
        self.note_originals()
        if is_initial and isinstance(kept, Module):
            frozen = {key: p for key, p in kept.named_parameters() if not p.requires_grad}
            self._constants[name] = _constants_of(frozen)

    def note_originals(self) -> None:
        """Remembers the tensors in kept containers, so that a restart can fill them in place."""
        for name, kept in self.of_type((dict, list, UncomparedState)).items():
            self._originals[name].note(state_of(kept))

    def of_type(self, kind: type | tuple[type, ...]) -> NamedObjects:
        return {name: kept for name, kept in self.objects.items() if isinstance(kept, kind)}

    def parts(self, only_saved: bool = False) -> dict[int, object]:
        """Returns by id the kept objects other than modules, and the objects with a `state_dict`
        that they wrap, as a SequentialLR does. `only_saved` omits what a wrapper cannot save."""
        found: dict[int, object] = {}
        pending = list(self.objects.values())
        for each in pending:
            if id(each) in found or isinstance(each, (Module, UncomparedState)):
                continue
            found[id(each)] = each
            if only_saved and saves_no_attributes(each):
                continue
            attributes = dict(getattr(each, "__dict__", {}))
            if isinstance(each, torch.optim.lr_scheduler.LRScheduler):
                attributes.pop("optimizer", None)
            for value in attributes.values():
                value = list(value.values()) if type(value) is dict else value
                members = value[:_WRAPPED_MAX] if type(value) in (list, tuple) else [value]
                pending += (part for part in members if hasattr(type(part), "state_dict"))
        return found

    @contextmanager
    def in_loop(self) -> Iterator[None]:
        """Caches `index()` during a loop. Elsewhere the cache would keep freed weights alive."""
        self._loops += 1
        try:
            yield
        finally:
            self._loops -= 1
            self._index = None

    def index(self) -> ModelIndex:
        """Returns the modules and tensors of the kept models, as they are now."""
        roots = self.of_type(MODEL_PARTS)
        index = self._index
        if index is None or not index.is_current(roots):
            index = ModelIndex(roots)
        self._index = index if self._loops else None
        return index

    def modules(self) -> list[Module]:
        return self.index().modules

    def tensors(self) -> TensorNames:
        """Parameters and buffers with their names, each once."""
        return self.index().names

    def index_of_round(self) -> ModelIndex:
        """Returns the index with which the running round has begun, without checking it again."""
        return self._index or self.index()

    def weight_memory(self) -> set[object]:
        """Returns the `memory_of` all `tensors`."""
        return self.index_of_round().memory

    def advice(self) -> str:
        """Returns how this kind of script has its state saved, for the end of a message."""
        for kept in self.of_type(UncomparedState).values():
            return str(kept.advice)
        return "pass it to job.keep(), as data in a dict or as an object with a state_dict()"

    def trainable(self) -> TensorNames:
        """Returns the tensors that require a gradient, with their names."""
        return self.index().trainable()

    def fingerprint(self, is_whole: bool = True) -> Digests:
        """Returns digests of all kept state, by their names in messages. Witnesses store them.

        Without `is_whole`, they sample long containers, and ignore the order within a tensor."""
        summarize, turn = (hashes, None) if is_whole else (checksums, 0)
        digests: Digests = {}
        index = self.index()
        for name, kept in self.objects.items():
            if not isinstance(kept, UncomparedState):
                state: object = index.weights.get(name)
                if state is None:
                    with suppress(RecursionError):  # It contains itself.
                        state = sampled(state_of(kept), turn, index.names_by_id)
                tensors: list[torch.Tensor] = []
                digests[f"the state of {name}"] = digest(state, tensors)
                digests[f"the tensors of {name}"] = digest(summarize(tensors))
        return digests

    def check(self, in_graph: Container[object]) -> None:
        """Raises Refusal if some state is not data, or an optimizer trains what is not kept."""
        index = self.index()
        for name, kept in self.objects.items():
            if name not in index.weights and (name,) not in in_graph:
                ValueWriter(state_of(kept), f"the state of {name}")
        for name, optimizer in self.of_type(Optimizer).items():
            for number, each in _parameters_of(optimizer).items():
                if each not in index.names:
                    raise Refusal(
                        f"{name} has a parameter that is in no kept module: number {number}, of "
                        f"shape {list(each.shape)}. Pass its module or the tensor to job.keep(), "
                        "or make it an attribute of the Trainer"
                    )

    def _changed_weights(self) -> dict[str, Weights]:
        """Returns the weights that a restart cannot rebuild: all but the unchanged frozen ones."""
        weights = dict(self.index().weights)
        for name, tensors in weights.items():
            known = {key: value for key, value in self._constants[name].items() if key in tensors}
            present = zip(known, hashes(tensors[key] for key in known))
            constants = {key: known[key] for key, now in present if now == known[key][1]}
            self._constants[name] = constants
            weights[name] = {key: each for key, each in tensors.items() if key not in constants}
        return weights

    def weights_sha256(self) -> str:
        sha = hashlib.sha256()
        for tensors in self._changed_weights().values():
            for tensor in tensors.values():
                for chunk in host_chunks(dense(tensor)):
                    sha.update((ctypes.c_char * chunk.nbytes).from_address(chunk.data_ptr()))
        return sha.hexdigest()

    def save(self) -> StateDict:
        """Returns each object's state, whose tensors are not copies."""
        changed = self._changed_weights()
        for kept in self.of_type(UncomparedState).values():
            kept.prepare_save()
        states = {}
        for name, kept in self.objects.items():
            if name not in changed:
                states[name] = state_of(kept)
                continue
            tensors = tensors_of(kept)
            modules = kept.named_modules() if isinstance(kept, Module) else ()
            states[name] = {
                "tensors": changed[name],
                "constants": {key: each[0] for key, each in self._constants[name].items()},
                "hashes": {key: each[1] for key, each in self._constants[name].items()},
                "gradients": {key: t.grad for key, t in tensors.items() if t.requires_grad},
                "settings": {path: _settings_of(m, self.latches.get(m, ())) for path, m in modules},
            }
        return states

    def save_structure(self, states: StateDict) -> StateDict:
        """Returns, by object, what `load` needs besides the `states` of `save` to rebuild it."""
        structure: StateDict = {}
        names = self.tensors()
        for name, kept in self.objects.items():
            if isinstance(kept, Optimizer):
                structure[name] = [list(map(names.get, g["params"])) for g in kept.param_groups]
            elif not isinstance(kept, MODEL_PARTS):
                structure[name] = self._originals[name].locate(states[name])
        return structure

    def load(self, states: StateDict, structure: StateDict, source: ValueReader) -> None:
        """Restores all objects in place. Raises Refusal if they are not those that were saved."""
        objects = self.objects
        if self.accepts_new_objects:
            objects = {name: kept for name, kept in objects.items() if name in states}
        if different := states.keys() ^ objects.keys():
            raise Refusal(
                f"the script keeps other objects than when it was saved: {', '.join(different)}. "
                f"Call job.keep() before the loop, or {self.remedy}"
            )
        weights = {name: each for name, each in self.index().weights.items() if name in objects}
        for name, tensors in weights.items():
            self._load_weights(name, tensors, states[name], source)
        for name, kept in objects.items():
            if isinstance(kept, UncomparedState):
                self._originals[name].note(kept.earlier_form(states[name]))
            if name in weights or (states[name] is None and isinstance(kept, (dict, list))):
                continue
            details = source.load(structure.get(name, {}))
            if isinstance(kept, Optimizer):
                self._regroup(kept, details)
                load_state(kept, _read_state(kept, states[name], source))
            else:
                load_state(kept, self._originals[name].fill(source.load(states[name]), details))

    def _regroup(self, optimizer: Optimizer, groups: list[list[str]]) -> None:
        """Repeats changes of the parameter groups that the script made in skipped iterations."""
        tensors = {name: tensor for tensor, name in self.tensors().items()}
        if groups and all(name in tensors for group in groups for name in group):
            present = optimizer.param_groups
            present[len(groups) :] = [{} for _ in groups[len(present) :]]
            for group, names in zip(present, groups):
                group["params"] = [tensors[name] for name in names]

    @torch.no_grad()
    def _load_weights(
        self, name: str, tensors: Weights, state: StateDict, source: ValueReader
    ) -> None:
        slots: dict[str, TensorSlot] = state["tensors"]
        constants = state["constants"]
        if missing := {*slots, *constants} - tensors.keys():
            raise Refusal(
                f"the run was saved with {name}.{min(missing)}, which the script has not made yet. "
                f"Make all modules before the first step, or {self.remedy}"
            )
        different = tensors.keys() - {*slots, *constants}
        self._constants[name] = _constants_of({key: tensors[key] for key in constants})
        for key, (total, ordered) in self._constants[name].items():
            if (total, ordered) != (constants[key], state.get("hashes", {}).get(key, ordered)):
                different.add(key)
        for key, tensor in tensors.items():
            slot = slots.get(key, tensor)
            if slot.shape != tensor.shape or slot.dtype != tensor.dtype:
                different.add(key)
        if different:
            raise Refusal(
                f"{name}.{min(different)} is not what the run was saved with: it has another "
                "shape or dtype, or is frozen and has other values. Build the same model, or "
                f"{self.remedy}"
            )
        for key, tensor in tensors.items():
            if key in slots:
                tensor.copy_(source.load(slots[key], owner_of(tensor)))
            tensor.requires_grad_(key in state["gradients"])
            tensor.grad = source.load(state["gradients"].get(key), owner_of(tensor))
        for path, settings in source.load(state["settings"]).items():
            _load_settings(self.objects[name].get_submodule(path), settings)

    def retire(self, name: str, as_name: str) -> None:
        """Unregisters a finished training's module, which is saved while the script holds it."""
        self._retired[as_name] = weakref.ref(self.objects.pop(name)), self._constants.pop(name)

    def retired(self) -> dict[str, StateRegistry]:
        """Returns a registry for each retired module that the script still holds."""
        found = {}
        for name, (reference, constants) in self._retired.items():
            kept = reference()
            if kept is not None and all(kept is not each for each in self.objects.values()):
                registry = found[name] = StateRegistry()
                registry.latches = self.latches
                registry.objects[name] = kept
                registry._constants[name] = constants
        return found
