"""Measures the share of a Trainer's run that `teson launch` spends on checks of its state.

    teson launch --start-anew --replicas 2 bench/cost_of_checks.py STEPS

It trains bench_launch.py's Llama of 27 million parameters on a list of a million samples, which a
callback holds too. The leader prints the time in each kind of check over that of `train()`. Audits
are not among them, since `cluster.audit_cost` sets their share.
"""

# mypy: allow-untyped-calls
from __future__ import annotations

import collections
import pkgutil
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import torch
import transformers

import teson

CHECKS = {
    "census": """step.surroundings:Surroundings.entering step.surroundings:Surroundings.watch
        step.surroundings:Surroundings.save state.bulk:UnchangedData.add
        state.bulk:UnchangedData.drop_changed""",
    "side effects": """step.side_effects:SideEffects.item step.side_effects:SideEffects.review
        state.isolation:ItemIsolation.item state.registry:StateRegistry.index
        files.appends:Appends.end_stretch""",
    "comparison": """state.comparison:ComparedState.__init__ step.rounds:Round.item_digests
        state.comparison:ComparedState.tensor_digests state.registry:StateRegistry.fingerprint""",
}


def hidden(function: Callable[..., Any]) -> Callable[..., Any]:
    """Keeps the census from taking the function's variables for the script's."""
    function.__code__ = function.__code__.replace(co_filename="<clock>")
    return function


class Clock:
    """Adds up the time in the outermost checks."""

    __module__ = "teson.bench"  # The census then leaves it alone.

    def __init__(self) -> None:
        self.seconds: dict[str, float] = collections.defaultdict(float)
        self._depth = 0

    def timing(self, kind: str, function: Callable[..., Any]) -> Callable[..., Any]:
        @hidden
        def timed(*arguments: object, **keywords: object) -> object:
            began = time.monotonic()
            self._depth += 1
            result = function(*arguments, **keywords)
            self._depth -= 1
            if not self._depth:
                self.seconds[kind] += time.monotonic() - began
            is_context = isinstance(result, AbstractContextManager)
            return TimedContext(kind, result) if is_context else result

        return timed


class TimedContext:
    def __init__(self, kind: str, context: AbstractContextManager[object]) -> None:
        self._enter = clock.timing(kind, context.__enter__)
        self._exit = clock.timing(kind, context.__exit__)

    @hidden
    def __enter__(self) -> object:
        return self._enter()

    @hidden
    def __exit__(self, *error: object) -> None:
        self._exit(*error)


class ShowSample(transformers.TrainerCallback):
    def __init__(self, samples: list[dict[str, str]]) -> None:
        self.samples = samples

    def on_log(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        print(self.samples[state.global_step])


def collate(samples: list[dict[str, str]]) -> dict[str, torch.Tensor]:
    ids = torch.tensor([list(each["text"].encode().ljust(256)) for each in samples])
    return {"input_ids": ids, "labels": ids}


clock = Clock()
for kind, paths in CHECKS.items():
    for path in paths.split():
        owner, _, name = f"teson.launch.{path}".rpartition(".")
        cls = pkgutil.resolve_name(owner)
        setattr(cls, name, clock.timing(kind, getattr(cls, name)))

sizes: Any = {"vocab_size": 8192, "hidden_size": 512, "intermediate_size": 1408}
config = transformers.LlamaConfig(**sizes, num_hidden_layers=6, num_attention_heads=8)
rows = [{"text": f"The square of {number} is {number**2}."} for number in range(1_000_000)]
arguments = transformers.TrainingArguments(
    tempfile.mkdtemp(),
    use_cpu=True,
    max_steps=int(sys.argv[1]),
    per_device_train_batch_size=2,
    remove_unused_columns=False,
    logging_steps=10,
    save_strategy="no",
    report_to="none",
)
model = transformers.LlamaForCausalLM(config)
trainer = transformers.Trainer(model, arguments, collate, rows, callbacks=[ShowSample(rows)])
began = time.monotonic()
trainer.train()
total = time.monotonic() - began
shares = {kind: f"{seconds / total:.2%}" for kind, seconds in clock.seconds.items()}
teson.join().once(lambda: print(f"of {total:.0f} s: {shares}"))
