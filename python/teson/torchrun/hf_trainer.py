"""Makes transformers' Trainer resume from its newest checkpoint, and save on request."""

from __future__ import annotations

import contextlib
import functools
import json
import pickle
import zipfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

from teson.torchrun.checkpoints import usable_checkpoints
from teson.torchrun.frameworks import begin_stage, choose, offer_saves
from teson.torchrun.messages import Message, RankReport, Verdict
from teson.torchrun.saves import Saves
from teson.torchrun.snapshots import trainer as trainer_snapshots

if TYPE_CHECKING:
    from transformers import TrainerControl, TrainerState, TrainingArguments


class _Inert:
    def __init__(self, *_: object) -> None:
        pass


class _InertUnpickler(pickle.Unpickler):
    """Reads objects' attributes without running any code that the file names."""

    def find_class(self, module: str, name: str) -> type:
        return _Inert


def _checkpoints_in(folder: Path) -> dict[str, Message]:
    """Each with its TrainerState, which is written last."""
    found = {}
    for file in folder.resolve().glob("checkpoint-*/trainer_state.json"):
        with contextlib.suppress(OSError, ValueError):
            found[str(file.parent)] = json.loads(file.read_text())
    return found


def _has_stopped_early(state: Message) -> bool:
    control = state.get("stateful_callbacks", {}).get("TrainerControl", {}).get("args", {})
    return bool(control.get("should_training_stop")) and state["global_step"] < state["max_steps"]


def _is_unfinished_twin(checkpoints: dict[str, Message], arguments: TrainingArguments) -> bool:
    """Whether they come from an interrupted training whose numbers and switches were the same."""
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
    """Other arguments of the script make another run, and so does --start-anew."""
    records = run.parent.glob("*/fingerprints.jsonl")
    others = (each.read_text(errors="replace") for each in records if each.parent != run)
    return any(run.glob("previous-*")) or any(checkpoint in text for text in others)


def _find_checkpoints(
    saves: Saves, saved_paths: list[str], arguments: TrainingArguments, may_adopt: bool
) -> list[str]:
    link = saves.link
    recorded = {folder for path in saved_paths for folder in Path(path).parents}
    output = Path(str(arguments.output_dir)).resolve()
    present = _checkpoints_in(output)
    folders = {each.parent for each in recorded if each.name.startswith("checkpoint-")}
    if output in folders:
        own = [each for each in present if Path(each) in recorded]
        if own := usable_checkpoints(own, link.job, saves.stage):
            return own
    elif link.verdict == Verdict.PENDING:
        # The folder's name may hold the time, or the script may have skipped a finished stage.
        found = filter(None, [present, *map(_checkpoints_in, folders)])
        twins = [path for each in found if _is_unfinished_twin(each, arguments) for path in each]
        if own := usable_checkpoints(twins, link.job):
            return own
    foreign = [each for each in present if Path(each).stat().st_mtime_ns < link.job["run_began_ns"]]
    if not foreign or not may_adopt:
        return []
    return _adopt(saves, {path: present[path] for path in foreign}, arguments)


def _adopt(saves: Saves, foreign: dict[str, Message], arguments: TrainingArguments) -> list[str]:
    """A recreated pod or cluster may have kept output_dir, but not the run's folder."""
    link = saves.link
    saves.protection.keeps_foreign_files = True
    paths = sorted(foreign, key=lambda path: foreign[path]["global_step"], reverse=True)
    is_unwanted = (
        link.job["options"]["resume"]
        or getattr(arguments, "save_only_model", False)
        or paths[0] in link.job["rejected"]
        or _is_of_another_run(paths[0], Path(link.job["kept"]).parent)
    )
    if is_unwanted or not _is_unfinished_twin(foreign, arguments):
        link.warn(f"the Trainer does not resume from '{paths[0]}', which another run saved")
        return []
    link.warn(
        f"the Trainer resumes from '{paths[0]}', which has the same training arguments. That is "
        "not checked, since --run-dir has no record of it. To start over, give --start-anew"
    )
    return paths[:1]


def adapt(saves: Saves, module: Any) -> None:
    from transformers.trainer_callback import TrainerCallback

    plain = module.Trainer.train
    link = saves.link
    # Without these, it would take a further step after resuming from its last one.
    empty_epoch = {"_run_epoch": lambda *_, **__: None, "get_batch_samples": lambda *_: ([], None)}

    class Supervised(TrainerCallback):
        def __init__(self, trainer: object, saved: Message | None) -> None:
            self._trainer = trainer
            self._saved = saved

        def on_train_begin(
            self, args: object, state: TrainerState, control: TrainerControl, **_: Any
        ) -> None:
            saved = self._saved
            if saved and (state.global_step >= state.max_steps or _has_stopped_early(saved)):
                control.should_training_stop = True
                vars(self._trainer).update(empty_epoch)

        def on_step_end(
            self, args: object, state: object, control: TrainerControl, **_: Any
        ) -> None:
            control.should_save |= link.should_save()

        def on_save(self, *_: Any, **__: Any) -> None:
            link.send(RankReport.SAVED, step=saves.steps.count)

    @functools.wraps(plain)
    def train(self: Any, resume_from_checkpoint: Any = None, *args: Any, **keywords: Any) -> Any:
        if not getattr(self.args, "save_only_model", False):
            offer_saves(link)
        paths = begin_stage(saves)
        if snapshot := saves.snapshots.find(saves.stage):
            newest: str | None = str(next(snapshot.glob("checkpoint-*")))
        else:
            may_adopt = not resume_from_checkpoint
            newest = choose(
                link, link.guarded(_find_checkpoints, saves, paths, self.args, may_adopt)
            )
        saved = _checkpoints_in(Path(newest).parent).get(newest) if newest else None
        self.add_callback(Supervised(self, saved))
        try:
            result = plain(self, newest or resume_from_checkpoint, *args, **keywords)
            link.send(RankReport.STAGE_ENDED, stage=saves.stage)
            return result
        finally:
            self.remove_callback(Supervised)
            for name, function in empty_epoch.items():
                if vars(self).get(name) is function:
                    delattr(self, name)
            link.send(RankReport.CANNOT_SAVE)

    module.Trainer.train = train
    trainer_snapshots.adapt(saves, module)
