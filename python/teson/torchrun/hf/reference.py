"""Adds TRL's reference model to a Trainer's checkpoints, if that model follows the trained one."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from teson.common.dependency import Original
from teson.torchrun import patches, sampling

if TYPE_CHECKING:
    from torch import Tensor


def _shards(trainer: Any) -> list[Tensor]:
    if getattr(trainer, "ref_model", None) is None:
        return []
    parameters = (getattr(each, "ds_tensor", each) for each in trainer.ref_model.parameters())
    return [each.detach() for each in sampling.local_shards(parameters)]


def _writer(trainer: Any) -> int:
    """Returns the rank whose file holds this rank's weights."""
    is_sharded = trainer.is_fsdp_enabled or trainer.is_deepspeed_enabled
    return int(trainer.args.process_index) if is_sharded else 0


def _file(trainer: Any, folder: str) -> Path:
    return Path(folder, f"reference_model_{_writer(trainer)}.pt")


def adapt() -> None:
    """Every rank saves and loads its random state, so the reference model goes with that."""
    import torch

    @patches.TRAINER.wrap("transformers.trainer:Trainer._save_rng_state")
    def save(plain: Original, self: Any, output_dir: str) -> None:
        plain(self, output_dir)
        if getattr(self.args, "sync_ref_model", False) and _writer(self) == self.args.process_index:
            torch.save(_shards(self), _file(self, output_dir))

    @patches.TRAINER.wrap("transformers.trainer:Trainer._load_rng_state")
    def load(plain: Original, self: Any, checkpoint: str | None) -> None:
        plain(self, checkpoint)
        if checkpoint and _file(self, checkpoint).exists():
            saved = torch.load(_file(self, checkpoint), "cpu", weights_only=True, mmap=True)
            for own, shard in zip(_shards(self), saved, strict=True):
                own.copy_(shard)
