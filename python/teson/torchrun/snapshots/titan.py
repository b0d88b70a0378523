"""Takes snapshots of torchtitan, and has it load them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from teson.common.dependency import Original
from teson.torchrun import patches
from teson.torchrun.repetition import Work, is_other_work
from teson.torchrun.saves import Saves

_LOAD = "torch.distributed.checkpoint.state_dict_loader:_load_state_dict"


def adapt(saves: Saves, manager: str) -> None:
    """Patches `load` and `save` of the checkpoint manager, a class given as "module:name"."""
    from teson.torchrun.snapshots import shards  # It imports torch.

    snapshots = saves.snapshots
    obstacle = ""

    @patches.TITAN.wrap(f"{manager}.load")
    def load(plain_load: Original, self: Any, step: int = -1) -> Any:
        nonlocal obstacle
        if step != -1 or getattr(self, "exclude_from_loading", None):
            obstacle = "load_step or exclude_from_loading is set"
        if not hasattr(self, "dcp_save"):
            obstacle = f"{type(self).__name__} does not use torch.distributed.checkpoint"
        output = str(getattr(self, "folder", ""))  # Disabled checkpoints have no folder.
        named = "" if step == -1 else f"step-{step}"
        work = Work({}, output, checkpoint=named, resumes_by_itself=not named)
        is_other = is_other_work(saves.link, saves.stage, work)
        snapshot = None if obstacle or is_other else snapshots.find(saves.stage)
        if snapshot is None:
            return plain_load(self, step)
        snapshots.verify()
        stored_step = self._find_load_step(str(snapshot))
        if self._find_load_step() > stored_step:
            snapshots.refuse("the job has saved a later step meanwhile")
        folder = snapshot / f"step-{stored_step}"

        def load_shards(plain: Original, state_dict: dict[str, Any], **keywords: Any) -> None:
            if (folder / ".metadata").stat().st_size:  # The ranks have saved with a joint plan.
                plain(state_dict, **keywords)
                return
            try:
                shards.load(state_dict, folder)
            except Exception as error:
                snapshots.refuse(str(error))

        loading = patches.SHARDS.wrapping(_LOAD, load_shards)
        with loading, patches.TITAN.overriding(self, folder=str(snapshot)):
            return plain_load(self, step)

    @patches.TITAN.wrap(f"{manager}.save")
    def save(plain_save: Original, self: Any, curr_step: int, *args: Any, **keywords: Any) -> Any:
        def write(folder: Path) -> None:
            state = self._flattened_model_states_sd()
            shards.save(state, folder / f"step-{curr_step}")

        result = plain_save(self, curr_step, *args, **keywords)
        if self._should_save(curr_step, True):  # Checkpoints may be disabled.
            saves.link.guarded(
                snapshots.offer, saves.stage, str(self.folder), True, lambda: obstacle
            )
        if not self._should_save(curr_step, *args, **keywords):
            snapshots.take_if_due(saves.stage, write)
        return result
