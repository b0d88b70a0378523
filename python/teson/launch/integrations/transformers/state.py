"""Saves and restores a Trainer's state: its position in the data, attributes and callbacks.

The model, optimizer and scheduler are registered with the job as separate kept objects.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Container, Iterator, MutableMapping
from functools import partial
from typing import Any, NamedTuple

import torch
from accelerate.data_loader import (  # type: ignore[import-untyped]
    DataLoaderDispatcher,
    DataLoaderShard,
)

from teson.common.encoding.names import stored_as
from teson.launch import NamedObjects, StateDict, current
from teson.launch.compat import FREE_SETTINGS
from teson.launch.data.dealing.batches import DeferredBatch
from teson.launch.data.dealing.streams import StreamPass
from teson.launch.data.seeking import StreamSeeker
from teson.launch.graph.kept_data import DataPath, StateWithData, assign_at, data_among, without
from teson.launch.runtime import process, randomness
from teson.launch.runtime.call_site import caller
from teson.launch.state.attributes import NOT_STATE, attributes_of, load_attributes
from teson.launch.state.model_index import tensors_of
from teson.launch.state.values import as_data, digest, restore_entries
from teson.launch.state.variables import Variable, walk
from teson.launch.step.loop_scope import LoopScope
from teson.launch.step.stored_states import load_changed
from teson.notices import NotChecked

from .checkpoints import check_best_model
from .data import (
    EvaluationWindows,
    Lookahead,
    RereadLoader,
    SamplerRecord,
    SeededDataset,
    seed_batches,
    seeded_dataset,
)
from .losses import Losses
from .output_dir import follow_output_dir, refuse_shared_output_dir

_NAME = "trainer"
_TRAINABLE = torch.nn.Module, torch.nn.Parameter
_VARIABLES_MAX = 2000
# Accelerate's `skip_first_batches` makes one of these, and so would bypass any other `__iter__`.
_SKIPPABLE = torch.utils.data.DataLoader, DataLoaderShard, DataLoaderDispatcher
_trainings = itertools.count(1)


@stored_as("teson.launch.trainer_changes:Change")
class DeferredCall(NamedTuple):
    """A call of a trainer's method within an item, which all workers make after the round."""

    path: tuple[str]  # the method's name
    operation: str  # This field is always "call", except in checkpoints of earlier releases.
    operand: object


class TrainerRun(StateWithData):
    """Tesón's state for one trainer, which is stored in `trainer._teson`."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._names: list[str] = []  # the names under which the job keeps the trainer's objects
        self.saved: Any = None  # the state that this worker will load at the saved position
        self.steps: Any = None  # the job's loop, which advances once for each optimizer step
        self.place: tuple[int, ...] = ()  # the running `train()`'s position in the script's loops
        self.epoch = self.batches = 0  # the position in the data before the running step
        self.accumulation_steps = 0  # the value with which the training began
        self.epoch_random: randomness.State = ()
        self._epoch_sources: Any = None  # where the loaders were when the epoch began
        self._dataset: SeededDataset | None = None
        self._seeker = StreamSeeker()
        self._sampler = SamplerRecord()
        self._steps_in_epoch = 0
        self._epoch_settled_at = 0  # the census's time once it has seen the epoch's first changes
        self.lookahead: Lookahead | None = None
        self.microbatches: list[Any] = []
        self.counters: list[dict[str, int]] = []  # the values of TRL's counters for each microbatch
        self.flops_per_token: int | None = None
        self._sizes: list[int] = []  # the kept tensors' sizes, for which `flops_per_token` holds
        self.losses = Losses()
        # The following fields are used only during an item (`calls`, `logs`, `flags`), an
        # evaluation (`windows`, `preprocess`) or a save (`staging`).
        self.calls: list[DeferredCall] | None = None
        self.logs: list[dict[str, Any]] = []
        self.flags: StateDict = {}  # what `on_substep_end` has changed in the TrainerControl
        self.windows: EvaluationWindows | None = None
        self.preprocess: Any = None
        self.staging: str | None = None

    def _keep(self, **objects: object) -> None:
        current.runner().keep(objects)
        self._names += objects

    def _modules(self) -> NamedObjects:
        """Returns the model and other modules, such as a reference model or a callback's EMA."""
        variables = {"model": self._trainer.model, **vars(self._trainer), "model_wrapped": None}
        for callback in self._trainer.callback_handler.own_callbacks():
            owner = type(callback).__name__
            variables |= {f"{owner}.{k}": v for k, v in getattr(callback, "__dict__", {}).items()}
        names: dict[Any, str] = {}
        for name, value in variables.items():
            if isinstance(value, _TRAINABLE):
                names.setdefault(value, name)

        # Containers may hold more modules, such as a loss for each task. Most such modules only
        # wrap the model, and so need no name.
        known = {tensor for each in names for tensor in tensors_of(each).values()}
        roots = (Variable(*pair) for pair in variables.items() if pair[0] not in NOT_STATE)
        for path, value, *_ in walk(roots, _VARIABLES_MAX, lambda _: False, enters_code=False):
            if isinstance(value, _TRAINABLE):
                is_new = not known.issuperset(tensors_of(value).values())
                if is_new and not current.runner().script.was_saved_without(path):
                    names.setdefault(value, path)
        return {name: value for value, name in names.items()}

    def owners(self) -> list[tuple[str, object]]:
        """Returns the trainer and its callbacks by name, as roots for the census."""
        callbacks = self._trainer.callback_handler.own_callbacks()
        return [(_NAME, self._trainer), *((type(each).__name__, each) for each in callbacks)]

    def keep_modules(self) -> None:
        self._keep(**self._modules())

    def keep_optimizer(self) -> None:
        """Adds the optimizer, scheduler, scaler and this object to the job's state, once."""
        trainer = self._trainer
        if _NAME in self._names:
            return
        self.keep_modules()  # `model_init` and callbacks may have made more modules by now.
        self.accumulation_steps = trainer.args.gradient_accumulation_steps
        # A later training's data may depend on an earlier training, which a restart skips.
        if self.saved or current.runner().workers.step == 0:
            for _, owner in self.owners():
                attributes_of(owner, is_rebuilt=trainer.callback_handler.unchanged_data.add)
        optimizer = getattr(trainer.optimizer, "optimizer", trainer.optimizer)
        self._keep(optimizer=optimizer, scheduler=trainer.lr_scheduler, **{_NAME: self})
        if (scaler := trainer.accelerator.scaler) is not None:
            self._keep(scaler=scaler)

    def scout_ahead(self) -> None:
        """Lets a replacement find its place in a stream, before the other workers can wait."""
        runner = current.runner()

        def make_loader() -> Any:
            with runner.locally("scout"):
                return self._trainer.get_train_dataloader()

        if not runner.script.has_joined:
            self._seeker.scout_ahead(runner.script.position.place(), make_loader)

    def begin(self) -> None:
        """Opens the loop over a training's steps, and looks up the state to resume from."""
        runner = current.runner()
        self.saved = runner.script.peek(_NAME)
        if self.saved and runner.workers.begins_branch:
            theirs = self.saved.get("output_path", self.saved["output_dir"])
            refuse_shared_output_dir(self._trainer.args, theirs)
        self._trainer.callback_handler.entering = self.saved and self.saved["epoch_start"]

        def batches() -> Iterator[list[Any]]:
            while True:
                yield self.microbatches

        scope = LoopScope("Trainer.train()", caller())
        scope.may_draw = False
        self.steps = runner.script.loop(batches(), scope)

    def begin_epoch(self, loader: Any, epoch: int) -> Any:
        """Returns the loader to use for an epoch.

        A restarted worker gets the data sources and random state with which that epoch began."""
        surroundings = current.runner().script.surroundings
        sources = surroundings.sources
        loader = seed_batches(loader, epoch, self.place, is_joining=bool(self.saved))
        self._dataset = seeded_dataset(loader)
        self._sampler.begin_epoch(loader, self.saved and self.saved.get("sampler"))
        if isinstance(loader, RereadLoader):
            loader.seek = partial(self._seeker.begin_pass, self.saved and self.saved.get("mark"))
        if self.saved:
            is_reread = self.saved.get("data_has_state")
            if self._dataset is not None:  # A callback may have changed the data set's samples.
                surroundings.load_within(self._dataset._teson_parts()[0])
                # A stateful collator gets its state by rereading. Persistent workers keep their own
                # copy of the collator.
                if not (is_reread or self._trainer.args.dataloader_persistent_workers):
                    surroundings.load_within(self._trainer.data_collator)
            if self._dataset is not None and is_reread:
                self._dataset.has_state.fill_(1)
                loader = RereadLoader(loader, None)
            elif type(loader) not in (*_SKIPPABLE, RereadLoader):
                loader = RereadLoader(loader, None)
            if self.saved.get("sources"):
                sources.restore([], self.saved["sources"])
            randomness.set_state(self.saved["epoch_random"])

        self.epoch = epoch
        self._steps_in_epoch = 0
        self.epoch_random = randomness.get_state()
        self._epoch_sources = self.saved.get("sources") if self.saved else sources.save([])
        return loader

    def begin_step(self, microbatches: list[Any]) -> None:
        """Enters the next iteration of the job's loop, where state may be saved or loaded."""
        script = current.runner().script
        self.microbatches = microbatches
        self.losses = Losses()
        self._steps_in_epoch += 1
        self._sampler.begin_step(self.batches)
        if self._steps_in_epoch == 2:
            self._epoch_settled_at = script.surroundings.census.time

        # Accelerate reads one batch ahead, before callbacks can change the data for this step.
        first = microbatches[0]
        if type(first) is DeferredBatch and type(first.source) is StreamPass:
            first = first.fetch()  # Every worker has collated this batch.
        saved = self.saved and script.saved_read_ahead()
        if saved and isinstance(first, MutableMapping) and digest(first) != digest(saved):
            first.clear()
            first.update(saved)
        self._seeker.begin_step(self.batches, first)
        if (workers := current.runner().workers).leads and workers.replicas > 1:
            self._seeker.publish(self.place, self.epoch)
        script.read_ahead = first if isinstance(first, MutableMapping) else None
        next(self.steps)
        script.read_ahead = None

    def note_model_size(self) -> None:
        """Resets `flops_per_token` after a step's round, if the model's size has changed."""
        sizes = list(map(torch.numel, current.runner().registry.index_of_round().names))
        if sizes != self._sizes:
            self._sizes = sizes
            self.flops_per_token = None

    def end(self) -> None:
        """Frees the kept names for a later training. Only the modules stay in the job's state."""
        runner = current.runner()
        number = next(_trainings)
        for name in dict.fromkeys(self._names):
            if isinstance(runner.registry.objects[name], _TRAINABLE):
                runner.script.retire(name, f"{name} of training {number}")
            else:
                del runner.registry.objects[name]
        runner.script.surroundings.constants.forget()
        self._names = []
        self.lookahead = None
        self._trainer.callback_handler.unchanged_data.clear()

    def history(self) -> StateDict:
        """Returns the fields of the TrainerState as data."""
        return dict(as_data(vars(self._trainer.state)))

    def _unchanged_data(self) -> dict[int, str]:
        """Returns the names of the large attributes that are not saved, by their stamps."""
        holders = current.runner().script.surroundings.census.holders
        stamps = self._trainer.callback_handler.unchanged_data.stamps()
        return {stamps[number]: holders[number].name() for number in stamps if number in holders}

    def prepare_save(self) -> None:
        self._trainer.callback_handler.unchanged_data.drop_changed()
        self._warn_of_unseen_changes()

    def _warn_of_unseen_changes(self) -> None:
        """Warns of a data set or collator that has changed since the loader's workers copied it."""
        args = self._trainer.args
        has_workers = args.dataloader_num_workers and not args.dataloader_persistent_workers
        if not has_workers or self._dataset is None or self._steps_in_epoch < 2:
            return
        runner = current.runner()
        holders = runner.script.surroundings.census.holders
        for part in (self._dataset._teson_parts()[0], self._trainer.data_collator):
            holder = holders.get(id(part))
            if holder and holder.has_attributes and holder.changed_at > self._epoch_settled_at:
                runner.workers.warn_once(
                    list(map(holder.name, holder.changes)),
                    NotChecked(
                        "has changed within an epoch. The loader's worker processes see that only "
                        "in the next epoch, but after a restart at once, so this checkpoint may "
                        "not resume. Set dataloader_num_workers=0, or make the change between "
                        "epochs"
                    ),
                )

    def _has_stateful_data(self) -> bool:
        """Whether a restart must reread the epoch. No worker has read all of a dealt epoch."""
        is_dealt = any(type(each) is DeferredBatch for each in self.microbatches[:1])
        return self._dataset is not None and bool(self._dataset.has_state) and not is_dealt

    def state_dict(self) -> StateDict:
        handler = self._trainer.callback_handler
        return {
            "output_dir": str(self._trainer.args.output_dir),
            "output_path": os.path.realpath(self._trainer.args.output_dir),
            "epoch": self.epoch,
            "batches": self.batches,
            "mark": self._seeker.mark and tuple(self._seeker.mark),
            "sampler": self._sampler.save(),
            "epoch_random": self.epoch_random,
            "sources": self._epoch_sources,
            "data_has_state": self._has_stateful_data(),
            "attributes": attributes_of(self._trainer, handler.unchanged_data.has),
            "unchanged_data": self._unchanged_data(),
            "epoch_start": handler.epoch_start,
            "state": self.history(),
            "control": vars(self._trainer.control),
            "callbacks": handler.own_state(),
            "runs": handler.trackers.runs,
        }

    def data(self) -> dict[DataPath, object]:
        """A path begins with the position of the trainer or the callback in `owners`."""
        is_rebuilt = self._trainer.callback_handler.unchanged_data.has
        found = {}
        for number, (_, owner) in enumerate(self.owners()):
            found.update(data_among(attributes_of(owner, is_rebuilt), (number,)))
        return found

    def without_data(self, state: StateDict, paths: Container[DataPath]) -> StateDict:
        every = enumerate([state["attributes"], *state["callbacks"]])
        own, *callbacks = (without(each, paths, (number,)) for number, each in every)
        return state | {"attributes": own, "callbacks": callbacks}

    def load_data(self, path: DataPath, value: object) -> None:
        for _, owner in self.owners()[path[0] :][:1]:  # An edit may have removed the callback.
            assign_at(owner, path[1:], value)

    def load_state_dict(self, state: StateDict) -> None:
        trainer = self._trainer
        self.saved = None
        rebuilt = self._unchanged_data()
        for stamp, name in state.get("unchanged_data", {}).items():
            if stamp not in rebuilt:
                current.runner().workers.stop_unless_accepted(
                    f"the restart has not restored `{name}`, which is too large to be saved while "
                    "it is unchanged. Let the script build the same data each time"
                )
        load_attributes(trainer, state["attributes"])
        # Only the checkpoints of earlier releases have "state_aliases" and "settings".
        vars(trainer).update(dict.fromkeys(state.get("state_aliases", ()), trainer.state))
        given = FREE_SETTINGS if current.runner().workers.applies_edits else ()
        loaded = {key: value for key, value in state["state"].items() if key not in given}
        restore_entries(vars(trainer.state), loaded)
        if process.worker().is_following:  # A resume writes to the folder that its script names.
            follow_output_dir(trainer.args, state["output_dir"])
        check_best_model(trainer, is_final=False)
        settings = trainer.args, getattr(trainer.model, "config", None)
        for owner, changes in zip(settings, state.get("settings", ())):
            load_changed(getattr(owner, "__dict__", {}), changes)
        restore_entries(vars(trainer.control), state["control"])
        trainer.callback_handler.load_own_state(state["callbacks"])
        if not current.runner().workers.begins_branch:  # A branch is a new run for trackers too.
            trainer.callback_handler.trackers.runs = state["runs"]
