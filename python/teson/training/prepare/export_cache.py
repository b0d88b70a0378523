"""Reuses the export, the check and the packing trial of a model that transformers builds.

A hit imports neither torch nor transformers. Jobs with code of the user's own are never cached,
since nothing shows what that code reads. An entry is one zip file: it appears at once, and its
checksums reveal damage. Any fault of the cache is a miss.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib
import json
import os
import pathlib
import re
import shutil
import sys
import time
import zipfile
from collections.abc import Callable, Iterable
from typing import Any, TextIO

from teson.common.cache import cache_folder
from teson.common.replacing import replacing
from teson.common.settings import MODEL_FILE, TRANSFORMERS_MODULE, WEIGHTS_FILE, Settings

Request = dict[str, Any]
Answer = dict[str, Any]

_ENTRIES_MAX = 32
_WEIGHT_BYTES_MAX = 256 << 20
_RECORD = "record"
_USERS_CODE = ("model.loss", "data.function", "data.dataset")
# Every other setting is part of the key, and so is any that is added later.
_IRRELEVANT = re.compile(
    r"(run|optimizer|checkpoint)\..*|(run|model|base_model)_dir|data\.(prepared|skip_batches)"
    r"|train\.(steps|epochs|flops_per_token|route)|cluster\.(replicas|min_replicas|lighthouse)"
)
_ENVIRONMENT = re.compile("TORCH|PYTORCH|ATEN|MKL|ONEDNN|DNNL|TRANSFORMERS|PEFT|USE_|LD_")


def _has_users_code(settings: Settings) -> bool:
    return settings["model.module"] != TRANSFORMERS_MODULE or any(map(settings.get, _USERS_CODE))


def _stamps(paths: Iterable[str | pathlib.Path]) -> dict[str, list[int]]:
    stamps = {}
    for path in paths:
        with contextlib.suppress(OSError):
            status = os.stat(path)
            stamps[str(path)] = [status.st_size, status.st_mtime_ns, status.st_ctime_ns]
    return stamps


def _cpu_features() -> list[str]:
    """An export holds constants, such as rotary frequencies, that this CPU has rounded."""
    text = pathlib.Path("/proc/cpuinfo").read_text()
    return re.findall(r"^(?:flags|Features|vendor_id)\s*:.*", text, re.MULTILINE)[:2]


def _key(request: Request, start: Start) -> str:
    settings: Settings = request["settings"]
    run, base = pathlib.Path(settings["run_dir"]), pathlib.Path(settings["base_model_dir"])
    data = [pathlib.Path(settings["data.prepared"] or run / "data", "corpus.json")]
    data.append(run / "tokenizer_settings.json")
    facts = [
        {name: request.get(name) for name in ("command", "packed", "last_rows", "keeps_base")},
        {name: value for name, value in settings.items() if not _IRRELEVANT.fullmatch(name)},
        [path.read_text() for path in data if path.exists()],
        _stamps(base.resolve().iterdir()),
        start.facts,
        _cpu_features(),
    ]
    return hashlib.sha256(json.dumps(facts, sort_keys=True).encode()).hexdigest()[:32]


class _Recorder:
    """Passes warnings on, and keeps them for later starts."""

    def __init__(self, stream: TextIO) -> None:
        self._stream, self.text = stream, ""

    def write(self, text: str) -> int:
        self.text += text
        return self._stream.write(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


class Start:
    """The process before it imports any library.

    Those change the module path and the environment, and their loggers keep the stream they find.
    """

    def __init__(self) -> None:
        self.time_ns = time.time_ns()
        self.stderr: Any = _Recorder(sys.stderr)
        self.facts = [
            # A package that is installed changes its folder, and may change what transformers does.
            [sys.executable, sys.version, os.getcwd(), _stamps(sys.path)],
            {name: value for name, value in os.environ.items() if _ENVIRONMENT.match(name)},
        ]

    def import_ahead(self, settings: Settings) -> None:
        """For a "model" request that will follow, and that reports what is missing."""
        names = ["teson.training.models.export.prepare", "torch.export._trace"]
        if not _has_users_code(settings):  # which may configure the libraries first
            names += ["teson.training.hf.pretrained", "transformers.modeling_utils"]
            names += ["teson.training.hf.lora"] if settings["lora.rank"] else []
        with contextlib.redirect_stderr(self.stderr), contextlib.suppress(Exception):
            for name in names:
                importlib.import_module(name)


class _Entry:
    def __init__(self, request: Request, start: Start) -> None:
        self._request, self._began_ns = request, start.time_ns
        self._path = cache_folder("exports") / f"{_key(request, start)}.zip"
        self._folder = pathlib.Path(request["folder"]) if "folder" in request else None

    def load(self) -> Answer | None:
        with zipfile.ZipFile(self._path) as archive:
            record = json.loads(archive.read(_RECORD))
            if _stamps(record["code"]) != record["code"] or archive.testzip():
                return None
            if self._folder and not self._restore(archive, self._folder):
                return None
        with contextlib.suppress(OSError):
            self._path.touch()
        sys.stderr.write(record["warnings"])
        answer: Answer = record["answer"]
        if answer.get("checked"):
            answer["checked"] += " (cached)"
        return answer

    def _restore(self, archive: zipfile.ZipFile, folder: pathlib.Path) -> bool:
        names = set(archive.namelist()) - {_RECORD}
        if self._request["resumes"] and self._request["keeps_weights"]:
            # The run's frozen weights stay as it first found them.
            is_same = (folder / MODEL_FILE).read_bytes() == archive.read(MODEL_FILE)
            if not is_same or not (folder / WEIGHTS_FILE).exists():
                return False
        elif WEIGHTS_FILE not in names:
            return False
        else:
            self._extract(archive, folder / WEIGHTS_FILE)
        for name in sorted(names - {WEIGHTS_FILE}, key=MODEL_FILE.__eq__):
            self._extract(archive, folder / os.path.basename(name))
        for stale in folder.iterdir():
            if stale.name not in {*names, WEIGHTS_FILE}:
                stale.unlink()
        return True

    @staticmethod
    def _extract(archive: zipfile.ZipFile, path: pathlib.Path) -> None:
        with archive.open(path.name) as source, replacing(path) as target:
            shutil.copyfileobj(source, target)

    def store(self, answer: Answer, warnings: str) -> None:
        files = [getattr(each, "__dict__", {}).get("__file__") for each in [*sys.modules.values()]]
        worker = (self._request.get("check") or {}).get("command", [])[:1]
        code = _stamps([*filter(None, files), *worker])
        # A file that has changed meanwhile may not be the one that ran.
        if any(changed_ns >= self._began_ns for *_, changed_ns in code.values()):
            return
        with replacing(self._path, is_shared=True) as file, zipfile.ZipFile(file, "w") as archive:
            record = {"answer": answer, "warnings": warnings, "code": code}
            archive.writestr(_RECORD, json.dumps(record))
            for path in self._folder.iterdir() if self._folder else ():
                if path.name != WEIGHTS_FILE or path.stat().st_size <= _WEIGHT_BYTES_MAX:
                    archive.write(path, path.name)
        for path in sorted(self._path.parent.iterdir(), key=os.path.getmtime)[:-_ENTRIES_MAX]:
            path.unlink()


def _is_cacheable(request: Request) -> bool:
    settings = request["settings"]
    if _has_users_code(settings):
        return False
    exports = settings["train.route"] in ("auto", "compiler") and not request.get("obstacle")
    return request["command"] == "trial" or (exports and not settings["describe"])


def cached(request: Request, compute: Callable[[Request], Answer], start: Start) -> Answer:
    """Answers a "model" or "trial" request as `compute` would, with the same files."""
    entry = None
    with contextlib.suppress(Exception):
        entry = _Entry(request, start) if _is_cacheable(request) else None
        if entry and (answer := entry.load()) is not None:
            return answer
    with contextlib.redirect_stderr(start.stderr):
        answer = compute(request)
    # A failure may pass, and a resumed run is not compared with eager PyTorch.
    is_good = answer.get("is_certain") or answer.get("route") == "compiler"
    if entry and is_good and not request.get("resumes"):
        with contextlib.suppress(OSError):
            entry.store(answer, start.stderr.text)
    return answer
