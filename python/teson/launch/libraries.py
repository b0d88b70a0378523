"""What `teson launch` changes in torch and in Hugging Face's libraries."""

from __future__ import annotations

import functools
import os
import random
from typing import Any, Callable

from . import Refusal, process, sharded_libraries
from .imports import AfterImport

NEVER_JOINED = (
    "has neither called teson.join() nor trained with a transformers.Trainer, so each worker "
    "would do all the work alone; docs/launch.md shows how a loop joins"
)


def adapt(seed: int, is_sharded: bool) -> None:
    """A script that sets no seed gets `seed` on all workers."""
    random.seed(seed)
    AfterImport(
        {
            "numpy.random": lambda module: module.seed(seed & 0xFFFFFFFF),
            "torch": functools.partial(_adapt_torch, seed),
            "torch._dynamo": _adapt_dynamo,
            "transformers.trainer": _adapt_trainer,
            "transformers.modeling_utils": _saves_once("PreTrainedModel"),
            "transformers.tokenization_utils_base": _saves_once("PreTrainedTokenizerBase"),
            "transformers.processing_utils": _saves_once("ProcessorMixin"),
            "peft.peft_model": _saves_once("PeftModel"),
        }
    )
    if is_sharded:
        AfterImport(
            {
                "torch": sharded_libraries.adapt_torch,
                "transformers.modeling_utils": sharded_libraries.adapt_models,
                "safetensors.torch": sharded_libraries.adapt_safetensors,
            }
        )


def _adapt_torch(seed: int, torch: Any) -> None:
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    torch.manual_seed(seed)
    # The public function also imports the compiler, which takes seconds.
    os.environ["TORCHINDUCTOR_DETERMINISTIC"] = "1"
    torch._C._set_deterministic_algorithms(True)
    torch._C._set_deterministic_fill_uninitialized_memory(False)
    register_optimizer_step_pre_hook(_check_optimizer)
    torch.distributed.init_process_group = _refuse_process_group
    # A parametrization sets a weight to itself, and peft registers one in each pass of experts.
    parametrize = torch.nn.utils.parametrize
    assign = parametrize._maybe_set
    parametrize._maybe_set = lambda weight, value: weight is value or assign(weight, value)


def _refuse_process_group(*_: Any, **__: Any) -> None:
    raise Refusal(
        "the script calls torch.distributed.init_process_group(), but `teson launch` takes a "
        "script for one process; leave that out, and DDP with it"
    )


def _check_optimizer(optimizer: Any, *_: Any) -> None:
    from . import current

    if not current.has_job():
        raise Refusal(f"the script steps an optimizer, but {NEVER_JOINED}")
    current.job()._check_optimizer(optimizer)


def _adapt_dynamo(dynamo: Any) -> None:
    # Otherwise the kernels for a shape would depend on the shapes that a worker has seen before.
    dynamo.config.automatic_dynamic_shapes = False
    dynamo.config.fail_on_recompile_limit_hit = True


def _adapt_trainer(module: Any) -> None:
    from .trainer import adapt_trainers

    adapt_trainers(module)


def _saves_once(class_name: str) -> Callable[[Any], None]:
    """Once a Trainer has joined, `save_pretrained` runs on the leader only."""

    def adapt_class(module: Any) -> None:
        cls = getattr(module, class_name)
        save = cls.save_pretrained

        @functools.wraps(save)
        def save_pretrained(self: Any, save_directory: Any, *others: Any, **keywords: Any) -> Any:
            from . import current, files

            def write(folder: str | os.PathLike[str]) -> Any:
                return save(self, folder, *others, **keywords)

            if not current.has_job() or not current.job()._progress.has_joined:
                is_replay = process.current and process.current.replayed_step
                return None if is_replay else write(save_directory)
            if keywords.get("push_to_hub"):  # The folder's name is the repository's.
                return files.on_leader(lambda: write(save_directory))
            return files.on_leader(lambda: files.write_whole(save_directory, write))

        cls.save_pretrained = save_pretrained

    return adapt_class
