"""What torchrun gives a rank: its command, its environment and its log files."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import uuid
from glob import glob
from pathlib import Path
from string import Template

from teson.torchrun import messages

_RUN_PATH = "import runpy, sys; del sys.argv[0]; runpy.run_path(sys.argv[0], run_name='__main__')"
_COUNT = "import sys, torch.distributed.run as r; print(r.determine_local_world_size(sys.argv[1]))"


def local_world_size(wanted: str, before: int = 0) -> int:
    """Resolves --nproc-per-node. For a word such as "gpu", a child process asks torch.

    That takes an import of torch, so a restart keeps the number from `before`, as torchrun does.
    """
    if wanted.isdigit():
        return int(wanted)
    if before:
        return before
    asked = subprocess.run([sys.executable, "-c", _COUNT, wanted], capture_output=True, text=True)
    if asked.returncode != 0:
        raise ValueError(f"--nproc-per-node {wanted}: " + asked.stderr.strip().rpartition("\n")[2])
    return int(asked.stdout.split()[-1])


class Contract:
    """Computes the command, variables and log files that torchrun would give one local rank."""

    def __init__(self, job: messages.Job, local_rank: int) -> None:
        self._job, self._options, self._local_rank = job, job.options, local_rank
        self.rank: int = job.first_rank + local_rank
        self._run_id = self._options["rdzv-id"]
        is_named = self._options["rdzv-endpoint"] or self._options["master-port"]
        is_alone = job.nodes == 1 and self._options["rdzv-backend"] == "static" and not is_named
        if is_alone or self._options["standalone"] == "1":
            self._run_id = str(uuid.uuid5(uuid.NAMESPACE_OID, str(job.session)))
        logs = self._options["log-dir"]
        name = f"{self._run_id}_{job.session % 2**32:08x}-{job.node}"
        self.folder = Path(
            job.logs if logs in ("", os.devnull) else logs,
            name,
            f"attempt_{job.attempt}",
            str(local_rank),
        )

    def command(self) -> list[str]:
        words = [*self._job.command, *self._job.resume_words]
        if words[1:2] == ["--"]:  # torchrun's argparse drops it.
            del words[1]
        macros = {"local_rank": self._local_rank}
        if self._options["replicas"]:
            macros["replica_id"] = self._job.replica
        words = [Template(word).safe_substitute(macros) for word in words]
        if self._options["run-path"] == "1":
            return [sys.executable, "-u", "-c", _RUN_PATH, *words]
        if self._options["no-python"] == "1":
            return words
        python = [os.environ.get("PYTHON_EXEC", sys.executable), "-u"]
        return [*python, "-m", *words] if self._options["module"] == "1" else [*python, *words]

    def environment(self) -> dict[str, str]:
        job = self._job
        defaults = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1"}
        if job.ranks > 1:
            defaults["OMP_NUM_THREADS"] = "1"
        if job.interface:
            defaults["NCCL_SOCKET_IFNAME"] = "=" + job.interface
            defaults["GLOO_SOCKET_IFNAME"] = job.interface
        values: dict[str, object] = {
            "RANK": self.rank,
            "LOCAL_RANK": self._local_rank,
            "GROUP_RANK": job.node,
            "ROLE_RANK": self.rank,
            "WORLD_SIZE": job.world_size,
            "LOCAL_WORLD_SIZE": job.ranks,
            "GROUP_WORLD_SIZE": job.nodes,
            "ROLE_WORLD_SIZE": job.world_size,
            "ROLE_NAME": self._options["role"],
            "MASTER_ADDR": job.address,
            "MASTER_PORT": job.port,
            "TORCHELASTIC_RUN_ID": self._run_id,
            "TORCHELASTIC_RESTART_COUNT": job.attempt,
            "TORCHELASTIC_MAX_RESTARTS": self._options["max-restarts"],
            "TORCHELASTIC_ERROR_FILE": self.folder.absolute() / "error.json",
            "TORCHELASTIC_USE_AGENT_STORE": job.has_store,
        }
        if self._options["rank-variables"] != "torchrun":
            defaults.pop("OMP_NUM_THREADS", None)
        if self._options["rank-variables"] == "deepspeed":
            values.update(CROSS_RANK=job.node, CROSS_SIZE=job.nodes, LOCAL_SIZE=job.ranks)
        if self._options["rank-variables"] == "none":
            values.clear()
        if self._options["replicas"]:
            values["TORCHFT_LIGHTHOUSE"] = "http://" + job.lighthouse
            values["REPLICA_GROUP_ID"] = job.replica
            values["NUM_REPLICA_GROUPS"] = self._options["replicas"]
        # On ROCm this variable takes precedence, and libraries demand that both agree.
        is_hip = "HIP_VISIBLE_DEVICES" in os.environ
        visible = "HIP_VISIBLE_DEVICES" if is_hip else "CUDA_VISIBLE_DEVICES"
        if job.shares_host and os.environ.get(visible) != "":
            values[visible] = values["CUDA_VISIBLE_DEVICES"] = self._gpus_of_group(visible)
            # Beside this variable, which SLURM sets, torch for ROCm counts only by HIP's.
            if "ROCR_VISIBLE_DEVICES" in os.environ:
                values["HIP_VISIBLE_DEVICES"] = values[visible]
        ours = ("TESON_WORKER_RANK", "TESON_JOB_SECRET")
        inherited = {name: value for name, value in os.environ.items() if name not in ours}
        return defaults | inherited | {name: str(value) for name, value in values.items()}

    def _gpus_of_group(self, variable: str) -> str:
        ranks = self._job.ranks
        named = os.environ.get(variable)
        needed = ranks * int(self._options["replicas"])
        # On a host with too few GPUs, groups share them, as they would under torchrun. A group that
        # was given a missing GPU might silently train on the CPU.
        of_rocm = os.environ.get("ROCR_VISIBLE_DEVICES", "").replace(",", " ").split()
        present = len(glob("/dev/nvidia[0-9]*")) or len(of_rocm) or needed
        gpus = named.split(",") if named else [str(gpu % present) for gpu in range(needed)]
        if len(gpus) < needed:
            raise ValueError(f"the groups need {needed} GPUs, but {variable} is {named}")
        # CUDA shows no GPU at all if one is named twice.
        return ",".join(dict.fromkeys(gpus[self._job.replica * ranks :][:ranks]))

    def destinations(self, stream: int) -> tuple[Path | None, str | None]:
        """Returns the log file for stdout (1) or stderr (2), and the prefix of its console lines.

        The file is None if there is none, and the prefix is None if the stream is not shown.
        """

        def selects(option: str) -> bool:
            text = self._options[option]
            if ":" in text:
                text = dict(pair.split(":") for pair in text.split(",")).get(
                    str(self._local_rank), ""
                )
            return bool(int(text or 0) & stream)

        file, prefix = None, None
        if selects("tee") or selects("redirects"):
            file = self.folder / ("stdout.log" if stream == 1 else "stderr.log")
        else:
            prefix = ""
        if selects("tee"):
            template = self._options["log-line-prefix-template"]
            template = template or os.environ.get("TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE", "")
            prefix = Template(template or "[${role_name}${local_rank}]:").safe_substitute(
                role_name=self._options["role"],
                rank=self.rank,
                local_rank=self._local_rank,
                hostname=socket.gethostname(),
            )
        shown = self._options["local-ranks-filter"]
        return file, prefix if not shown or str(self._local_rank) in shown.split(",") else None
