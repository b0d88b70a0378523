"""Chooses the checkpoint from which transformers' Trainer resumes. One rank does this for all."""

# mypy: allow-untyped-calls
from __future__ import annotations

import collections
import contextlib
import enum
import json
import os
import pickle
import zipfile
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from teson.common.file_events import muted
from teson.torchrun import sampling
from teson.torchrun.checkpoints import usable_checkpoints
from teson.torchrun.frameworks import choose
from teson.torchrun.link import Link
from teson.torchrun.messages import Topic, Verdict
from teson.torchrun.repetition import Work, is_left_alone, is_other_work
from teson.torchrun.saves import Saves

if TYPE_CHECKING:
    from transformers import Trainer, TrainingArguments

_ROWS_SAMPLED = 64

State = dict[str, Any]  # a TrainerState as JSON


class Choice(NamedTuple):
    """The checkpoint or snapshot that one call of `Trainer.train` resumes from."""

    path: str = ""  # If the path is empty, the Trainer gets the script's own argument.
    is_snapshot: bool = False
    has_stopped_early: bool = False
    has_foreign_files: bool = False  # Another run's checkpoints lie in the output folder.


class _Inert:
    """Stands in for every class that a pickle names."""

    def __init__(self, *_: object) -> None:
        pass


class _InertUnpickler(pickle.Unpickler):
    """Reads objects' attributes without running any code that the file names."""

    def find_class(self, module: str, name: str) -> type:
        return _Inert


def _checkpoints_in(folder: Path) -> dict[str, State]:
    """Maps the Trainer's complete checkpoints to their TrainerState, which it writes last."""
    found = {}
    for file in folder.resolve().glob("checkpoint-*/trainer_state.json"):
        with contextlib.suppress(OSError, ValueError):
            found[str(file.parent)] = json.loads(file.read_text())
    return found


def _has_stopped_early(state: State) -> bool:
    control = state.get("stateful_callbacks", {}).get("TrainerControl", {}).get("args", {})
    return bool(control.get("should_training_stop")) and state["global_step"] < state["max_steps"]


def _is_unfinished_twin(checkpoints: dict[str, State], arguments: TrainingArguments) -> bool:
    """Whether the checkpoints are of an interrupted training with the same numeric arguments."""
    newest = max(checkpoints, key=lambda path: checkpoints[path]["global_step"])
    state = checkpoints[newest]
    if state["global_step"] >= state["max_steps"] or _has_stopped_early(state):
        return False
    with zipfile.ZipFile(f"{newest}/training_args.bin") as archive:
        name = next(each for each in archive.namelist() if each.endswith("/data.pkl"))
        saved = vars(_InertUnpickler(archive.open(name)).load())
    return all(
        saved.get(name, value) == value
        for name, value in vars(arguments).items()
        if isinstance(value, (int, float)) and name != "local_rank"
    )


def _is_of_another_run(checkpoint: str, run: Path) -> bool:
    """Whether another run folder has a record of the checkpoint, or --start-anew was given."""
    parents = {run.parent, Path("runs").resolve()}  # Release 0.4 used ./runs.
    records = (each for parent in parents for each in parent.glob("*/fingerprints.jsonl"))
    others = (each.read_text(errors="replace") for each in records if each.parent != run)
    return any(run.glob("previous-*")) or any(checkpoint in text for text in others)


def _was_set_aside_unfinished(output: Path, run: Path) -> bool:
    """Whether an earlier run of this command was interrupted while it saved to `output`.

    A requeued loop over several experiments comes back to such a folder.
    """
    records = sorted(run.glob("earlier/*/fingerprints.jsonl"), key=os.path.getmtime, reverse=True)
    for text in (each.read_text(errors="replace") for each in records):
        if f"{output}/checkpoint-" in text:
            return text.rpartition('"completed":')[2].startswith("false")
    return False


def _find_own(
    saves: Saves, saved_paths: list[str], present: dict[str, State], arguments: TrainingArguments
) -> list[str]:
    """Returns this run's usable checkpoints, newest first.

    `present` holds the checkpoints in the output folder.
    """
    link = saves.link
    recorded = {folder for path in saved_paths for folder in Path(path).parents}
    output = Path(str(arguments.output_dir)).resolve()
    folders = {each.parent for each in recorded if each.name.startswith("checkpoint-")}
    if output in folders:
        own = [each for each in present if Path(each) in recorded]
        return usable_checkpoints(own, link.job.past, saves.stage)
    if link.verdict == Verdict.PENDING:
        # The folder's name may hold the time, or the script may have skipped a finished stage.
        found = filter(None, [present, *map(_checkpoints_in, folders)])
        twins = [path for each in found if _is_unfinished_twin(each, arguments) for path in each]
        return usable_checkpoints(twins, link.job.past)
    return []


def _adopt(saves: Saves, foreign: dict[str, State], arguments: TrainingArguments) -> list[str]:
    """Returns the newest checkpoint without a record, if it seems to be this training's.

    A recreated pod or cluster may have kept output_dir, but lost the run folder. Equal arguments do
    not prove equal data, so that case needs --same-run.
    """
    link = saves.link
    paths = sorted(foreign, key=lambda path: foreign[path]["global_step"], reverse=True)
    is_unwanted = (
        link.job.options["resume"]
        or getattr(arguments, "save_only_model", False)
        or paths[0] in link.job.past["rejected"]
        or _is_of_another_run(paths[0], Path(link.job.kept).parent)
    )
    if is_unwanted or not _is_unfinished_twin(foreign, arguments):
        link.warn(
            Topic.AS_UNDER_TORCHRUN,
            f"the Trainer does not resume from '{paths[0]}', which another run saved",
        )
        return []
    run = Path(link.job.kept).parent
    output = Path(paths[0]).parent
    if link.job.options["same-run"] != "1" and not _was_set_aside_unfinished(output, run):
        link.warn(
            Topic.AS_UNDER_TORCHRUN,
            f"the Trainer starts over, as under torchrun, although '{paths[0]}' has the same "
            "training arguments. To resume from that checkpoint, stop now and give --same-run",
        )
        return []
    link.warn(
        Topic.NOT_CHECKED,
        f"the Trainer resumes from '{paths[0]}', which has the same training arguments. That is "
        "not checked, since --run-dir has no record of it. To start over, give --start-anew",
    )
    return paths[:1]


def _describe_data(dataset: Any) -> list[object]:
    """Samples a data set's stored values. Fetching an item could draw random numbers."""
    import numpy

    found: list[object] = []
    rows: Any = (
        dataset if isinstance(dataset, (list, tuple)) else [getattr(dataset, "__dict__", {})]
    )
    is_arrow = type(dataset).__module__ == "datasets.arrow_dataset"
    if is_arrow:
        rows = dataset.with_format("arrow")
        # The name of a cache's folder is a hash of the data files and their times.
        found += {Path(each["filename"]).parts[-4:-1] for each in dataset.cache_files[:1]}
    for index in range(0, len(rows), len(rows) // _ROWS_SAMPLED + 1):
        row = rows[index].to_pydict() if is_arrow else rows[index]
        # Other mappings may read their values from disk, as an .npz file does.
        leaves = list(sampling.leaves(row, mappings=(dict, collections.UserDict)))
        found += [each for each in leaves if isinstance(each, (str, int, float, numpy.ndarray))]
        found.append(sampling.digest(sampling.sample(leaves), is_ordered=True))
    return [len(rows), *found]


def _describe_work(link: Link, trainer: Trainer, named: object, newest: list[str]) -> Work:
    """Describes this training, for the comparison with an earlier run of the same command.

    Text arguments are left out, since their defaults hold the time and the host's name.
    """
    settings: dict[str, object] = {
        name: value
        for name, value in vars(trainer.args).items()
        if isinstance(value, (int, float, enum.Enum)) and not name.startswith("_")
    }
    settings["the training data"] = link.guarded(_describe_data, trainer.train_dataset)
    # An adapter is often made before the seed is set, but its base model is frozen.
    parameters = list(trainer.model.parameters()) if trainer.model is not None else []
    frozen = [each for each in parameters if not each.requires_grad]
    floats = [each for each in frozen or parameters if each.is_floating_point()]
    path = os.path.realpath(named) if named and isinstance(named, (str, os.PathLike)) else ""
    return Work(
        settings,
        output=str(trainer.args.output_dir),
        weights=link.guarded(lambda: sampling.digest(sampling.sample(floats))) or 0,
        checkpoint=path,
        resumes_by_itself=named is True or path in newest,
    )


@muted()
def choose_checkpoint(saves: Saves, saved: list[str], trainer: Trainer, named: object) -> Choice:
    """Returns the checkpoint or snapshot for this call of `Trainer.train`.

    `saved` has the paths that this stage wrote in earlier attempts. `named` is the script's own
    `resume_from_checkpoint`.
    """
    from transformers.trainer_utils import get_last_checkpoint

    link = saves.link
    past = link.job.past
    output = Path(str(trainer.args.output_dir)).resolve()
    present = _checkpoints_in(output)
    own = _find_own(saves, saved, present, trainer.args)
    # Many scripts name the highest number in their folder, even if that save was interrupted.
    newest = [*own[:1], get_last_checkpoint(output)] if output.is_dir() else []
    work = _describe_work(link, trainer, named, newest)
    is_other = is_other_work(link, saves.stage, work)
    if is_left_alone(past, work) or (is_other and any(each in present for each in own)):
        return Choice()
    if is_other:
        own = []
    elif snapshot := saves.snapshots.find(saves.stage):
        return Choice(str(next(snapshot.glob("checkpoint-*"), snapshot)), is_snapshot=True)
    began_ns = past["run_began_ns"]
    foreign = {path: present[path] for path in present if os.stat(path).st_mtime_ns < began_ns}
    may_adopt = bool(foreign) and not (own or named)
    if may_adopt and (is_other or past["earlier_run"]):
        may_adopt = _was_set_aside_unfinished(output, Path(link.job.kept).parent)
    path = choose(link, _adopt(saves, foreign, trainer.args) if may_adopt else own) or ""
    has_stopped_early = _has_stopped_early(present.get(path, {}))
    return Choice(path, has_stopped_early=has_stopped_early, has_foreign_files=may_adopt)
