"""Ordinary training jobs for bench_features.py, which runs them under several launchers.

    workloads.py MODELS
    workloads.py MODELS FOLDER WORKLOAD...

The first form saves the models, with random weights. With the second, each worker reports each step
to the socket FOLDER/socket, and waits for an answer. A workload's name may end in one of the
`SIZES`, as in "t5:wide". BENCH_SIDE is "launch" under `teson launch`, "fsdp2" if two ranks are to
shard the models with FSDP2, and otherwise "ddp".
"""

# mypy: allow-untyped-calls, disable-error-code="attr-defined"
from __future__ import annotations

import functools
import os
import pathlib
import resource
import socket
import sys
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import transformers
from torch.optim.optimizer import register_optimizer_step_post_hook
from transformers.distributed.configuration_utils import DistributedConfig

VOCABULARY = 4096
WARM_STEPS = 4
SIDE = os.environ.get("BENCH_SIDE")
TOKENS = {"vocab_size": VOCABULARY, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}


class Size(NamedTuple):
    """The host bounds a narrow model's step, as on a GPU, and the kernels bound a wide one's."""

    width: int
    layers: int
    sequences: int
    length: int
    steps: int  # that are timed


SIZES = {
    "": Size(width=64, layers=16, sequences=1, length=16, steps=30),
    "large": Size(width=64, layers=160, sequences=1, length=16, steps=5),
    "wide": Size(width=384, layers=8, sequences=2, length=128, steps=5),
}


class Model(NamedTuple):
    auto: Any
    config: Callable[[Size], Any]
    blocks: str = ""  # for FSDP2, where the model has no plan of its own


def decoder(kind: str, **settings: object) -> Model:
    def config(size: Size) -> Any:
        sizes = {"hidden_size": size.width, "intermediate_size": 3 * size.width, "head_dim": 32}
        sizes |= dict.fromkeys(("num_attention_heads", "num_key_value_heads"), size.width // 32)
        return transformers.AutoConfig.for_model(
            kind, num_hidden_layers=size.layers, **sizes, **TOKENS, **settings
        )

    return Model(transformers.AutoModelForCausalLM, config)


def resnet_config(size: Size) -> Any:
    widths = [size.width // 4, size.width // 2, size.width, size.width]
    settings: Any = {"embedding_size": widths[0], "hidden_sizes": widths, "num_labels": 10}
    return transformers.ResNetConfig(**settings, depths=[size.layers // 8] * 4, layer_type="basic")


def narrow_config(size: Size) -> Any:
    """With the smallest size, this is the narrow Llama: 32 layers of width 64."""
    config = decoder("llama", tie_word_embeddings=True).config(size)
    config.update({"vocab_size": 2 * VOCABULARY, "intermediate_size": 11 * size.width // 4})
    config.num_hidden_layers *= 2
    return config


def bert_config(size: Size) -> Any:
    sizes: Any = {"hidden_size": size.width, "intermediate_size": 4 * size.width, **TOKENS}
    return transformers.BertConfig(
        **sizes, num_hidden_layers=size.layers // 2, num_attention_heads=size.width // 32
    )


def t5_config(size: Size) -> Any:
    sizes: Any = {"d_model": size.width, "d_ff": 3 * size.width, "d_kv": 32, **TOKENS}
    sizes |= {"num_layers": size.layers // 2, "num_heads": size.width // 32}
    sizes |= {"decoder_start_token_id": 0}
    return transformers.T5Config(**sizes)


MODELS = {
    "llama": decoder("llama"),
    "narrow": Model(transformers.AutoModelForCausalLM, narrow_config),
    "experts": decoder("qwen3_moe", num_experts=8, num_experts_per_tok=2, moe_intermediate_size=64),
    "resnet": Model(
        transformers.AutoModelForImageClassification, resnet_config, "resnet.encoder.stages.*"
    ),
    "bert": Model(
        transformers.AutoModelForSequenceClassification, bert_config, "bert.encoder.layer.*"
    ),
    "t5": Model(transformers.AutoModelForSeq2SeqLM, t5_config, "encoder.block.* decoder.block.*"),
}


class StepLog(transformers.TrainerCallback):
    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.is_world_process_zero:
            with (folder / "steps.txt").open("a") as log:
                print(state.global_step, time.monotonic(), file=log)


class ShardedCheckpoints(transformers.TrainerCallback):
    """Saves and loads FSDP2's state, which the Trainer cannot."""

    def on_train_begin(self, *_: Any, model: Any, optimizer: Any, **__: Any) -> None:  # type: ignore[override]
        from torch.distributed import checkpoint
        from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

        if (folder / "sharded").exists():
            weights, moments = get_state_dict(model, optimizer.optimizer)
            checkpoint.load({"model": weights, "optim": moments}, checkpoint_id=folder / "sharded")
            set_state_dict(
                model, optimizer.optimizer, model_state_dict=weights, optim_state_dict=moments
            )

    def on_step_end(self, *_: Any, model: Any, optimizer: Any, **__: Any) -> None:  # type: ignore[override]
        from torch.distributed import checkpoint
        from torch.distributed.checkpoint.state_dict import get_state_dict

        weights, moments = get_state_dict(model, optimizer.optimizer)
        checkpoint.save({"model": weights, "optim": moments}, checkpoint_id=folder / "sharded")


class Workload:
    def __init__(self, name: str) -> None:
        self.name = name
        self.kind, _, self.size_name = name.partition(":")
        self.size = SIZES[self.size_name]
        self.steps = WARM_STEPS + self.size.steps
        self.rows = 2 * self.size.sequences * self.steps

    def model(self, kind: str) -> Any:
        options = {}
        if SIDE == "fsdp2":
            plan = dict.fromkeys(MODELS[kind].blocks.split(), "free_full_weight") or None
            options["distributed_config"] = DistributedConfig(fsdp_size=2, fsdp_plan=plan)
        return MODELS[kind].auto.from_pretrained(models / f"{kind}{self.size_name}", **options)

    def settings(self, **own: Any) -> dict[str, Any]:
        return {
            "output_dir": str(folder / self.name),
            "use_cpu": True,
            "bf16": False,
            "max_steps": self.steps,
            "per_device_train_batch_size": self.size.sequences,
            "lr_scheduler_type": "constant",
            "save_strategy": "no",
            "ddp_find_unused_parameters": False,
            "disable_tqdm": True,
            "report_to": "none",
        } | own

    def tokens(self, count: int) -> torch.Tensor:
        return torch.randint(3, VOCABULARY, (count, self.size.length))

    def trainer(self, model: Any, rows: Any = None, **own: Any) -> Any:
        rows = rows or [{"input_ids": ids, "labels": ids} for ids in self.tokens(self.rows)]
        arguments = transformers.TrainingArguments(**self.settings(**own))
        return transformers.Trainer(model, arguments, train_dataset=rows)

    def texts(self, columns: str) -> dict[str, Any]:
        """Returns the arguments for a trainer of TRL, with half a sequence in each column."""
        import datasets
        import tokenizers

        numbers = {f"w{each}": each for each in range(VOCABULARY)}
        words = tokenizers.Tokenizer(tokenizers.models.WordLevel(numbers, "w0"))
        words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
        tokenizer = transformers.PreTrainedTokenizerFast(
            tokenizer_object=words, pad_token="w0", eos_token="w2"
        )
        table = {
            name: ["".join(f" w{x}" for x in ids[::2]) for ids in self.tokens(self.rows).tolist()]
            for name in columns.split()
        }
        return {"processing_class": tokenizer, "train_dataset": datasets.Dataset.from_dict(table)}


def lora_config() -> Any:
    import peft

    return peft.LoraConfig(r=8, target_modules=["q_proj", "v_proj"])


def lora(work: Workload) -> Any:
    import peft

    return work.trainer(peft.get_peft_model(work.model("llama"), lora_config()))


def callback(work: Workload) -> Any:
    """The main process appends to a file in every step."""
    trainer = work.trainer(work.model("llama"))
    trainer.add_callback(StepLog())
    return trainer


def checkpoints(work: Workload) -> Any:
    """Under `teson launch`, the command asks for the checkpoints, and stops the first session."""
    if SIDE == "launch":
        return work.trainer(work.model("llama"), max_steps=100)
    if SIDE == "fsdp2":
        steps = 1 if (folder / "sharded").exists() else WARM_STEPS + 5
        trainer = work.trainer(work.model("llama"), max_steps=steps)
        trainer.add_callback(ShardedCheckpoints())
        return trainer
    saved = sorted((folder / work.name).glob("checkpoint-*"))
    steps = WARM_STEPS + 5 + bool(saved)
    saves = {"save_strategy": "steps", "save_steps": 1, "save_total_limit": 2, "max_steps": steps}
    trainer = work.trainer(work.model("llama"), **saves)
    trainer.train = functools.partial(trainer.train, bool(saved))
    return trainer


def export(work: Workload) -> Any:
    saves = {"save_strategy": "steps", "save_steps": 1, "save_total_limit": 2}
    return work.trainer(work.model("llama"), **saves, save_only_model=True)


def resnet(work: Workload) -> Any:
    side = 64 if work.size_name == "wide" else 32
    images = torch.randn(8 * work.rows, 3, side, side)
    rows = [{"pixel_values": each, "labels": number % 10} for number, each in enumerate(images)]
    batch = 8 * work.size.sequences
    return work.trainer(work.model("resnet"), rows, per_device_train_batch_size=batch)


def evaluation(work: Workload) -> Any:
    """Each of a few steps is followed by an evaluation of 16 batches on each worker."""

    def accuracy(found: Any) -> dict[str, float]:
        return {"accuracy": float((found.predictions.argmax(-1) == found.label_ids).mean())}

    batch = 2 if work.size_name == "wide" else 8
    rows = [{"input_ids": ids, "labels": int(ids[0] % 2)} for ids in work.tokens(32 * batch)]
    settings = work.settings(eval_strategy="steps", eval_steps=1, max_steps=WARM_STEPS + 3)
    arguments = transformers.TrainingArguments(**settings, per_device_eval_batch_size=batch)
    return transformers.Trainer(
        work.model("bert"), arguments, None, rows, rows, compute_metrics=accuracy
    )


def generation(work: Workload) -> Any:
    """Each of a few steps is followed by an evaluation that generates eight tokens."""
    rows: Any = [{"input_ids": ids, "labels": ids} for ids in work.tokens(16)]
    settings = work.settings(eval_strategy="steps", eval_steps=1, max_steps=WARM_STEPS + 3)
    arguments = transformers.Seq2SeqTrainingArguments(
        **settings, predict_with_generate=True, generation_max_length=work.size.length + 8
    )
    return transformers.Seq2SeqTrainer(
        work.model("llama"), arguments, None, rows, rows, compute_metrics=lambda _: {}
    )


def dpo(work: Workload) -> Any:
    import trl

    arguments = trl.DPOConfig(**work.settings())
    data = work.texts("prompt chosen rejected")
    return trl.DPOTrainer(work.model("llama"), args=arguments, peft_config=lora_config(), **data)


def grpo(work: Workload) -> Any:
    import trl

    def reward(completion_ids: list[list[int]], **_: object) -> list[float | None]:
        return [sum(ids) / VOCABULARY for ids in completion_ids]

    settings = work.settings(per_device_train_batch_size=2, max_steps=WARM_STEPS + 5)
    arguments = trl.GRPOConfig(**settings, num_generations=2, max_completion_length=8)
    return trl.GRPOTrainer(work.model("llama"), reward, arguments, **work.texts("prompt"))


def loop(work: Workload) -> None:
    """A hand-written loop, in each side's own way."""
    model = work.model("llama").train()
    optimizer = torch.optim.AdamW(model.parameters())
    steps: Any = work.tokens(work.rows).view(work.steps, 2, work.size.sequences, -1)
    if SIDE == "launch":
        import teson

        job = teson.join()
        job.keep(model=model, optimizer=optimizer)
        steps = job.steps(steps)
    elif SIDE == "ddp":
        if not torch.distributed.is_initialized():
            torch.distributed.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(model)

    def backward(ids: torch.Tensor) -> None:
        model(ids, labels=ids).loss.backward()

    for microbatches in steps:
        if SIDE == "launch":
            job.accumulate(backward, microbatches)
        else:
            backward(microbatches[torch.distributed.get_rank()])
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()


TRAINERS: dict[str, Callable[[Workload], Any]] = {
    "narrow": lambda work: work.trainer(work.model("narrow")),
    "experts": lambda work: work.trainer(work.model("experts")),
    "t5": lambda work: work.trainer(work.model("t5")),
    "adafactor": lambda work: work.trainer(work.model("llama"), optim="adafactor"),
    "logging": lambda work: work.trainer(work.model("llama"), logging_steps=1),
    **{each.__name__: each for each in (callback, checkpoints, export, lora)},
    **{each.__name__: each for each in (resnet, evaluation, generation, dpo, grpo)},
}


def report_step(bench: socket.socket, name: str, optimizer: Any, *_: object) -> None:
    if not any(group["lr"] for group in optimizer.param_groups):
        return  # torch takes such a step to make the state that it then loads.
    peak_bytes = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    bench.sendall(f"{name} {peak_bytes}".encode())
    bench.recv(1)


def train(name: str, bench: socket.socket) -> None:
    transformers.set_seed(0)
    work = Workload(name)
    with register_optimizer_step_post_hook(functools.partial(report_step, bench, name)):
        if work.kind == "loop":
            loop(work)
        else:
            TRAINERS[work.kind](work).train()


models = pathlib.Path(sys.argv[1])
if not sys.argv[2:]:
    for size_name, size in SIZES.items():
        for kind, (auto, config, _) in MODELS.items():
            auto.from_config(config(size)).save_pretrained(models / f"{kind}{size_name}")
else:
    folder = pathlib.Path(sys.argv[2])
    bench = socket.socket(socket.AF_UNIX)
    bench.connect(str(folder / "socket"))
    for name in sys.argv[3:]:
        train(name, bench)
