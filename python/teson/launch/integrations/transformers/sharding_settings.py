"""Takes FSDP and DeepSpeed out of TrainingArguments, since `--shards` does their work."""

from __future__ import annotations

import json
import os
import pathlib
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

import torch

from teson.launch import Refusal, Unsupported
from teson.launch.compat import ARGUMENTS
from teson.launch.integrations.parallelism import translate_parallelism_config
from teson.launch.runtime import process

# These DeepSpeed keys set an argument of the Trainer, unless their value is "auto".
_ARGUMENTS = {
    "train_micro_batch_size_per_gpu": "per_device_train_batch_size",
    "gradient_accumulation_steps": "gradient_accumulation_steps",
    "gradient_clipping": "max_grad_norm",
    "bf16.enabled": "bf16",
    "fp16.enabled": "fp16",
    "optimizer.params.lr": "learning_rate",
    "optimizer.params.eps": "adam_epsilon",
    "optimizer.params.weight_decay": "weight_decay",
}
# DeepSpeed keys with these prefixes change only speed, memory, logging or the loss scale.
_NEUTRAL = tuple(
    "zero_ fp16. steps_per_print wall_clock_breakdown dump_state activation_checkpointing. aio. "
    "flops_profiler. comms_logger. checkpoint. communication_data_type data_types.".split()
)


def _announce(what: str, notes: list[str]) -> None:
    shards = process.worker().settings["cluster.shards"]
    if process.worker().shards == 1:
        notes.append("each worker holds the whole model, so give --shards N to shard it")
    print("; ".join([f"teson: --shards {shards} takes the place of the Trainer's {what}", *notes]))


def adapt(announce: Callable[[str, list[str]], None] = _announce) -> None:
    """`announce` gets the name of each replaced library, and notes on what differs from it."""

    @ARGUMENTS.wrap("transformers.training_args:TrainingArguments.__post_init__")
    def translate(original: Any, args: Any) -> None:
        if args.deepspeed:
            config = dict(_flat(_loaded(args.deepspeed)))
            stage = config.get("zero_optimization.stage", 0)
            announce(f"DeepSpeed ZeRO-{stage}", _translate_deepspeed(args, config))
        elif args.fsdp:
            config = {k.removeprefix("fsdp_"): v for k, v in _flat(_loaded(args.fsdp_config))}
            announce("fsdp", _translate_fsdp(args, config))
        translate_parallelism_config(args.parallelism_config)
        args.parallelism_config = None
        for name in ("ACCELERATE_USE_FSDP", "ACCELERATE_USE_DEEPSPEED"):
            os.environ.pop(name, None)
        original(args)


def keep_master_weights(args: Any, model: torch.nn.Module) -> None:
    """Upcasts trainable weights to fp32 in mixed precision, as DeepSpeed and FSDP do."""
    if getattr(args, "_teson_translated", False) and (args.bf16 or args.fp16):
        for parameter in model.parameters():
            if parameter.requires_grad and parameter.element_size() == 2:
                parameter.data = parameter.data.float()


def _translate_fsdp(args: Any, config: dict[str, Any]) -> list[str]:
    if config.get("xla"):
        _refuse("fsdp_config's xla")
    notes = ["offloading is not done"] * (
        "offload" in str(args.fsdp).lower() or any("offload" in k for k in config if config[k])
    )
    if str(config.get("activation_checkpointing")).lower() == "true":
        args.gradient_checkpointing = args.activation_checkpointing = True
        notes.append("activation checkpointing is the Trainer's")
    return notes + _turn_off(args)


def _translate_deepspeed(args: Any, config: dict[str, Any]) -> list[str]:
    notes = []
    if (
        config.get("optimizer.type") in ("Adam", "AdamW")
        and "adamw_torch" in str(args.optim).lower()
    ):
        notes.append(
            f"{config.pop('optimizer.type')} is torch's AdamW, which decays no biases or norms"
        )
        config = {"optimizer.params.weight_decay": 0.0, "optimizer.params.lr": 1e-3} | config
        if (betas := config.pop("optimizer.params.betas", (0.9, 0.999))) != "auto":
            args.adam_beta1, args.adam_beta2 = betas
    for key, value in config.items():
        if key in _ARGUMENTS and value not in ("auto", getattr(args, _ARGUMENTS[key])):
            _check_type(key, value)
            setattr(args, _ARGUMENTS[key], value)
            notes.append(f"{_ARGUMENTS[key]} is {value}")
        elif value in ("cpu", "nvme"):
            notes.append(f"{key.split('.')[-2]} is not done")
        elif key not in _ARGUMENTS and value != "auto" and (value or "params" in key):
            if not key.startswith(_NEUTRAL) or "quantized" in key or "zenflow" in key:
                _refuse(f"DeepSpeed's {key} = {value}")
    return notes + _turn_off(args)


def _check_type(key: str, value: Any) -> None:
    kind = bool if key.endswith("enabled") else int if key.endswith(("steps", "gpu")) else float
    if type(value) not in (kind, int) or not value >= 0:
        raise Refusal(f'DeepSpeed\'s {key} is {value!r}; give "auto" or a valid {kind.__name__}')


def _turn_off(args: Any) -> list[str]:
    args.deepspeed = None
    args.fsdp = None
    args.fsdp_config = None
    args._teson_translated = True
    return ["trainable weights are kept in fp32"] if args.bf16 or args.fp16 else []


def _refuse(setting: str) -> NoReturn:
    raise Unsupported(
        f"`teson launch` cannot follow {setting}, which would change the result; remove it, and "
        "use the Trainer's own arguments"
    )


def _loaded(config: Any) -> Any:
    if not isinstance(config, (str, os.PathLike)):
        return config or {}
    try:
        return dict(
            json.loads(str(config) if str(config)[:1] == "{" else pathlib.Path(config).read_bytes())
        )
    except (OSError, TypeError, ValueError) as error:
        raise Refusal(f"'{config}' must be a JSON file of DeepSpeed's or FSDP's: {error}") from None


def _flat(config: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in config.items():
        yield from (
            _flat(value, f"{prefix}{key}.") if isinstance(value, dict) else [(prefix + key, value)]
        )
