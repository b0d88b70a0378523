"""Training that survives failures, for PyTorch modules: docs/guides/python.md."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence, Sized
from typing import TYPE_CHECKING, Any, Union

from teson.program import LIBRARY as LIBRARY
from teson.program import PROGRAM as PROGRAM
from teson.program import cause_of_end, output_of, program_environment, run_folder, stop_with_parent
from teson.resize import drain, scale
from teson.wiring import higher

if TYPE_CHECKING:
    import torch

    from teson.launch.job import Job

    _Path = Union[str, os.PathLike[str]]
    _Data = Union[_Path, Sized, torch.utils.data.Dataset[Any], Callable[..., Any]]

__all__ = ["drain", "join", "load", "scale", "should_save", "train"]


def join() -> Job:
    """Returns the job of a script that has its own training loop: docs/guides/converting.md. Under
    plain `python` that is a job of one worker, without checkpoints."""
    from teson.launch import current
    from teson.launch.integrations.torch import clip_by_expert

    clip_by_expert()  # so that plain `python` rounds as the workers do
    return current.job()


def should_save() -> bool:
    """Returns whether a script under `teson torchrun` is to save a checkpoint now:
    docs/guides/torchrun_resume.md. Call it on all ranks, once after each optimizer step.

    It is true on all ranks after the same step: when the timer of `--snapshots` is due, and before
    a stop, a preemption, a drain or a resize. Under any other launcher it is always false."""
    rank = sys.modules.get("teson.torchrun.rank")  # Only `teson torchrun` imports this module.
    return bool(rank and rank.should_save())


def train(
    config: _Path | Callable[[], torch.nn.Module] | None = None,
    settings: Mapping[str, Any] | None = None,
    *,
    model: Callable[[], torch.nn.Module] | str | None = None,
    init_from: _Path | None = None,
    lora: int | Mapping[str, Any] | None = None,
    loss: Callable[[Any, Any], Any] | str | None = None,
    data: _Data | None = None,
    collate: Callable[[list[Any]], Any] | str | None = None,
    validation: _Data | None = None,
    steps: int | None = None,
    epochs: float | None = None,
    batch_size: int | None = None,
    sequence_length: int | None = None,
    learning_rate: float | None = None,
    shards: int | None = None,
    replicas: int | None = None,
    nodes: int | None = None,
    hosts: Sequence[str] | None = None,
    run_dir: _Path | None = None,
    start_anew: bool = False,
    on_step: Callable[[dict[str, Any]], object] | None = None,
    rewind: int | str | None = None,
    debug: bool = False,
    profile: bool | range = False,
    tensor_parallel: int | None = None,
    context_parallel: int | None = None,
    pipeline_parallel: int | None = None,
    inject: str | Sequence[str] | None = None,
    expert_parallel: int | None = None,
    start_from: _Path | None = None,
    accept_changes: bool = False,
) -> dict[str, Any]:
    """Trains a model in worker processes, and returns the run's summary.json as a dictionary.

        teson.train(make_model, loss=loss, data=dataset, shards=8)
        teson.train(init_from="HuggingFaceTB/SmolLM2-135M-Instruct", data="chats.jsonl", lora=8)
        teson.train("job.toml", {"train.steps": 500})

    Workers import functions and data sets by their module-level names, so a script needs an
    `if __name__ == "__main__":` guard. Ctrl-C checkpoints and stops; the same call resumes.

    Args:
        config: A function or class that builds the model, or a TOML file.
        settings: Any configuration keys, such as {"optimizer.warmup_steps": 100}.
        model: What builds the model, if `config` is a file.
        init_from: Initial weights: a Hugging Face Hub name or folder, a run or a checkpoint.
        lora: The rank of LoRA adapters, or the keys of [lora] as a dictionary.
        loss: Takes the module's output and the targets; returns a mean, or a sum and a count.
        data: Corpus files; a map-style Dataset, or a function that returns one; or a function of
            (step, lane, microbatch) that returns a batch. A `datasets.Dataset` of text or
            conversations is a corpus.
        collate: Makes a batch from a list of a Dataset's samples.
        validation: Like `data`; a batch function takes an index. Default: 5% of a corpus or Dataset.
        steps, epochs: The length of the run; give one of them.
        batch_size: Samples per step, on all workers together.
        sequence_length: Tokens per sample.
        learning_rate: The schedule's peak.
        shards: Workers over which parameters, gradients and optimizer state are sharded (FSDP).
        tensor_parallel, context_parallel, pipeline_parallel: Workers that split each layer, each
            sequence, or the list of blocks. A replica has their product times `shards`.
        expert_parallel: Shards among which tokens are sent to their experts.
        replicas: Data-parallel copies of these; a failed one recovers from the others.
        nodes, hosts: As `teson train --nodes` and `--hosts`.
        run_dir: The run's folder. An earlier run in it is resumed, or with `start_anew` moved aside.
        on_step: Called with each line of metrics.jsonl as it comes: {"step": 1, "loss": 6.2, …}.
        rewind: A checkpoint's step, as for `teson train --rewind`.
        start_from: Begins this run as a branch of another, such as "runs/first:200".
        accept_changes: Resumes with another learning rate or schedule.
        debug: Runs the job eagerly in this process, for `breakpoint()`, and saves nothing.
        profile: Records three steps, or a range of steps, as `teson train --profile` does.
        inject: Faults to inject, as for `teson train --inject`: "kill:replica=1,step=20".

    Raises:
        TypeError, ValueError: The arguments are wrong, and nothing has started.
        RuntimeError: The run was refused or has failed; the message gives the cause.
    """
    from teson.training import keywords, naming, records

    naming.refuse_recursion()
    if int(os.environ.get("WORLD_SIZE") or 1) > 1 and "LOCAL_RANK" in os.environ:
        raise ValueError(
            "teson.train starts its own workers, so run this script with plain `python`. For a "
            "script with its own loop or a Trainer, use `teson launch` in place of torchrun"
        )
    file, model = keywords.split_first_argument(config, model, init_from, settings)
    if steps is not None and epochs is not None:
        raise ValueError("give steps or epochs, not both")
    hosts = hosts.split(",") if isinstance(hosts, str) else hosts

    def keys_with(data: object, validation: object) -> dict[str, Any]:
        given = {
            **keywords.model_keys(model, loss, lora),
            **keywords.data_keys(data, collate, validation),
            "train.init_from": init_from,
            "train.steps": steps,
            "train.epochs": epochs,
            "batch.sequence_length": sequence_length,
            "optimizer.learning_rate": learning_rate,
            "cluster.shards": shards,
            "cluster.tensor_parallel": tensor_parallel,
            "cluster.context_parallel": context_parallel,
            "cluster.pipeline_parallel": pipeline_parallel,
            "cluster.expert_parallel": expert_parallel,
            "cluster.replicas": replicas,
        }
        keys = {"model.python": sys.executable, **keywords.merge(given, settings or {})}
        if run_dir is not None:
            keys["run.dir"] = str(run_dir)
        if file is None:
            keys = {**keywords.defaults_without_file(keys, nodes or len(hosts or ())), **keys}
            keys.setdefault("batch.lanes", keywords.choose_lanes(keys, batch_size, start_anew))
        if batch_size is not None:
            keys.update(keywords.batch_keys(batch_size, _check(file, keys), keys))
        return keys

    scratch = tempfile.TemporaryDirectory()
    if collate is None:
        found = records.Records(model, lambda *sets: _check(file, keys_with(*sets)), scratch.name if debug else None)
        data, validation = found.as_corpora(data, validation)
    keys = keys_with(data, validation)
    checked = _check(file, keys)

    flags = ["--start-anew"] * start_anew + ["--accept-changes"] * accept_changes
    flags += keywords.profile_flags(profile, debug) + keywords.inject_flags(inject, debug)
    for flag, value in (("--rewind", rewind), ("--start-from", start_from), ("--nodes", nodes), ("--hosts", hosts and ",".join(hosts))):
        flags += [] if value is None else [flag, str(value)]
    environment = dict(os.environ)
    if any(thing is not None for thing in (model, loss, data, collate, validation)):
        environment["PYTHONPATH"] = naming.import_path()
    with scratch, tempfile.NamedTemporaryFile(suffix=".toml") as empty:
        command = [str(PROGRAM), "train", file or empty.name, *_sets_of(keys), *flags]
        if debug:
            from teson.training.debug import debug_here

            return debug_here(command, on_step)
        return _run(command, environment, run_folder(checked), on_step, rewinds=rewind is not None or accept_changes)


def _sets_of(keys: Mapping[str, Any]) -> list[str]:
    return [part for key, value in keys.items() for part in ("--set", f"{key}={json.dumps(value, ensure_ascii=False, default=os.fspath)}")]


def _check(file: str | None, keys: Mapping[str, Any]) -> str:
    """Returns the whole configuration as TOML."""
    return output_of("config", *([file] if file else []), *_sets_of(keys))


def _run(command, environment, folder, on_step, rewinds):
    end = folder / "summary.json"
    before = _status_of(end)
    news = _News(folder / "metrics.jsonl")
    if rewinds:
        news.ignore_present_steps()
    # In a group of its own: an interrupt comes by way of this process alone.
    with tempfile.NamedTemporaryFile() as error, subprocess.Popen(command, env=program_environment(environment, error.name), stdin=subprocess.DEVNULL,
                                                                  start_new_session=True, preexec_fn=_tie_to_actor_program()) as run:
        try:
            while on_step and run.poll() is None:
                news.tell(on_step)
                time.sleep(0.1)
            run.wait()
        except BaseException:
            run.send_signal(signal.SIGINT)
            run.wait()
            raise
        said = error.read().decode()
    if on_step:
        news.tell(on_step)
    if run.returncode == 0:
        return json.loads(end.read_text())
    # One that did not begin leaves the summary of the session before.
    reason = json.loads(end.read_text()).get("reason") if _status_of(end) != before else None
    raise RuntimeError(cause_of_end(run.returncode, said, reason))


def load(run: _Path, module: torch.nn.Module, attribute: str | None = None) -> int:
    """Copies the weights of a run's newest checkpoint into `module`, by their names; returns the step they are of.

    `run` is a run's folder or a checkpoint's, a bucket's URL, or `RUN/best`. Parameters that the run has not trained stay as they are.
    The others keep their dtype and device.

    Of a replicated actor, `run` may also be the folder of `save_checkpoint`, and `attribute` names the module if the actor trains several.
    The result is then that module's number of updates. Of a launched script, `run` is a checkpoint's folder, or `RUN/saved/NAME`.
    """
    from teson.launch.export.stored import StoredModule, script_checkpoint

    if of_script := script_checkpoint(run):
        stored = StoredModule(of_script, attribute)
        stored.load_into(module)
        return stored.updates
    if attribute is not None:
        raise ValueError(f"attribute: expected a checkpoint of a replicated actor in '{run}', found none")
    from teson.training.hf.checkpoint import Checkpoint
    from teson.common.problems import InputError

    places = {**dict(module.named_parameters()), **dict(module.named_buffers())}
    try:
        checkpoint = Checkpoint(run)
        for name, shape in checkpoint.shapes.items():
            if name not in places or list(places[name].shape) != shape:
                raise ValueError(f"'{run}' holds {name} of shape {shape}, which the module does not have")
            if places[name].is_meta:
                raise ValueError(f"{name} is on the meta device, which cannot hold weights; call module.to_empty() first")
        for name in checkpoint.shapes:
            checkpoint.read_into(name, places[name].detach())
    except (InputError, OSError) as error:
        raise ValueError(str(error)) from None
    return checkpoint.step


def _spawn_replicated(cls: type, args: tuple[object, ...], kwargs: dict[str, Any], **settings: Any) -> object:
    from teson.replicated import front  # Most programs never need it.

    return front.spawn(front.Settings(**settings), cls, args, kwargs)


higher.spawn_replicated = _spawn_replicated


def _tie_to_actor_program():
    """Nothing outlives a program that uses teson.actor: if the caller is killed, its run checkpoints and stops."""
    return stop_with_parent if "teson.actor" in sys.modules else None


def _status_of(path):
    """Which file lies there, and how new it is; None for none."""
    try:
        status = path.stat()
        return status.st_ino, status.st_mtime_ns
    except FileNotFoundError:
        return None


class _News:
    """The lines that come to a file from now on, be it made anew."""

    def __init__(self, path):
        self.path = path
        self.file, self.seen = (path.stat().st_ino, path.stat().st_size) if path.exists() else (None, 0)
        self.ignored = set()

    def ignore_present_steps(self) -> None:
        """A rewind replaces the file by one that repeats its first lines."""
        if self.path.exists():
            self.ignored = set(self.path.read_bytes().splitlines(keepends=True))

    def tell(self, listener):
        if not self.path.exists():
            return
        with self.path.open("rb") as lines:
            file = os.fstat(lines.fileno()).st_ino
            if file != self.file:
                self.file, self.seen = file, 0
            lines.seek(self.seen)
            for line in lines:
                if not line.endswith(b"\n"):
                    break
                self.seen += len(line)
                if line not in self.ignored:
                    listener(json.loads(line))


if not TYPE_CHECKING:

    def __getattr__(name):
        if name in ("fetch_shard", "remote"):  # of Monarch's tensor engine
            from teson.actor.unsupported import missing

            raise missing(__name__, name, ImportError)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
