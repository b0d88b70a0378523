"""Training that survives failures, for PyTorch modules: docs/own_model.md of Tesón's sources."""

import ctypes
import json
import os
import pathlib
import re
import signal
import subprocess
import sys
import time

__all__ = ["load", "train"]
PROGRAM = pathlib.Path(__file__).with_name("bin") / "teson"
LIBRARY = pathlib.Path(__file__).with_name("rank.so")


def train(config, settings=None, *, run_dir=None, start_anew=False, on_step=None, rewind=None):
    """Trains as the TOML file `config` says, and returns the run's summary: summary.json as a dictionary.

    settings    values that replace the file's: {"train.steps": 500}
    run_dir     the run's folder; an earlier run in it is resumed, or with `start_anew` moved aside
    on_step     called with each committed step as it comes: {"step": 1, "loss": 6.2, …}, a line of metrics.jsonl
    rewind      a checkpoint's step, or "latest": as `teson train --rewind`

    The model runs in processes of their own: it is named in the configuration, and nothing of this process reaches it. An interrupt
    ends the run at the next step, with a checkpoint; the same call resumes.
    """
    settings = {"model.python": sys.executable, **(settings or {})}
    if run_dir is not None:
        settings["run.dir"] = str(run_dir)
    sets = [part for key, value in settings.items() for part in ("--set", f"{key}={json.dumps(value, ensure_ascii=False)}")]
    folder = _folder_of(_output_of("config", str(config), *sets))
    end = folder / "summary.json"
    before = _status_of(end)
    news = _News(folder / "metrics.jsonl")
    command = [PROGRAM, "train", str(config), *sets] + ["--start-anew"] * start_anew
    if rewind is not None:
        command += ["--rewind", str(rewind)]
        news.ignore_present_steps()
    # In a group of its own: an interrupt comes by way of this process alone.
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True, preexec_fn=_tie_to_actor_program()) as run:
        try:
            while on_step and run.poll() is None:
                news.tell(on_step)
                time.sleep(0.1)
            run.wait()
        except BaseException:
            run.send_signal(signal.SIGINT)
            run.wait()
            raise
    if on_step:
        news.tell(on_step)
    if run.returncode == 0:
        return json.loads(end.read_text())
    # One that did not begin leaves the summary of the session before.
    reason = json.loads(end.read_text()).get("reason") if _status_of(end) != before else None
    raise RuntimeError(reason or f"`teson train` has ended with status {run.returncode}; it has said why on standard error")


def load(run, module):
    """Copies the weights of a run's newest checkpoint into `module`, by their names; returns the step they are of.

    `run` is a run's folder or a checkpoint's. Parameters that the run has not trained stay as they are.
    """
    import torch
    library = ctypes.CDLL(str(LIBRARY))
    library.teson_open_checkpoint.restype = library.teson_read_weights.restype = ctypes.c_char_p
    found = json.loads(library.teson_open_checkpoint(os.fsencode(run)))
    if "error" in found:
        raise ValueError(found["error"])
    weights = torch.empty(found["elements"])
    error = library.teson_read_weights(ctypes.c_void_p(weights.data_ptr()), ctypes.c_size_t(found["elements"]))
    if error:
        raise ValueError(error.decode())
    places = {**dict(module.named_parameters()), **dict(module.named_buffers())}
    with torch.no_grad():
        for parameter in found["parameters"]:
            place = places.get(parameter["name"])
            if place is None or list(place.shape) != parameter["shape"]:
                raise ValueError(f"'{run}' holds {parameter['name']} of shape {parameter['shape']}, which the module does not have")
            part = weights[parameter["offset"]:]
            place.copy_(part[:place.numel()].view(place.shape))
    return found["step"]


def _tie_to_actor_program():
    """Nothing outlives a program that uses teson.actor: if the caller is killed, its run checkpoints and stops."""
    if "teson.actor" not in sys.modules:
        return None
    prctl, set_parent_death_signal = ctypes.CDLL(None).prctl, 1
    return lambda: prctl(set_parent_death_signal, ctypes.c_ulong(signal.SIGTERM))


def _output_of(*arguments):
    done = subprocess.run([PROGRAM, *arguments], capture_output=True, text=True)
    if done.returncode != 0:
        raise ValueError(done.stderr.strip())
    return done.stdout


def _folder_of(config):
    """Of a configuration as `teson config` prints it."""
    table = config[config.index("[run]"):].split("\n[")[0]
    name, folder = (json.loads(re.search(rf'^{key} = (".*")$', table, re.M)[1]) for key in ("name", "dir"))
    return pathlib.Path(folder or os.path.join("runs", name))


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
