"""Turns `teson accelerate launch …` and `teson deepspeed …` into `teson torchrun …`.

The installed launcher reads its own options and files. Just before it would start the ranks, this
process becomes `teson torchrun`, with the launcher's choices and environment.
"""

# mypy: disable-error-code="import-untyped, import-not-found"
from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NoReturn

from teson.common.dependency import MissingName, Original
from teson.torchrun.patches import ACCELERATE, DEEPSPEED, PYTHON

# We do not start the ranks through DeepSpeed's own code, which implements these options.
_DEEPSPEED_REFUSED = ("autotuning", "bind_cores_to_rank", "elastic_training", "venv_script")


def _refuse(text: str) -> NoReturn:
    print(f"teson: {text}", file=sys.stderr)
    sys.exit(2)


def _literal(words: Iterable[str]) -> list[str]:
    """Escapes `$`, which torchrun substitutes in arguments, unlike Accelerate and DeepSpeed."""
    return [word.replace("$", "$$") for word in words]


def _variables_in(text: str) -> dict[str, str]:
    pairs = (line.partition("=") for line in text.splitlines())
    return {name.strip(): value.strip() for name, sign, value in pairs if sign}


def _as_a_shell_reads(variables: dict[str, str], environment: dict[str, str]) -> dict[str, str]:
    """Expands each value in a shell, as DeepSpeed does when it exports the variables."""
    found: dict[str, str] = {}
    for name, value in variables.items():
        if name.isidentifier():
            word = value if value.startswith(("'", '"')) else f'"{value}"'
            command = f'export {name}={word}\n printf %s "${name}"'
            done = subprocess.run(command, shell=True, env=environment | found, capture_output=True)
            if done.returncode != 0:
                _refuse(
                    f"a shell cannot read {name} in DeepSpeed's environment file; check its quotes"
                )
            found[name] = os.fsdecode(done.stdout)
    return found


class Translation:
    """Runs a launcher's own parser, and then replaces this process with `teson torchrun`.

    `options` are the names of that command's options. A name ends with "=" if it takes a value.
    """

    def __init__(self, program: str, options: list[str]) -> None:
        self._program = program
        self._options = options
        self._given: list[str] = []
        self._environment = dict(os.environ)
        self._exported: dict[str, str] = {}  # the variables for DeepSpeed's other hosts

    def accelerate(self, words: list[str]) -> None:
        from accelerate.commands import launch
        from accelerate.utils import convert_dict_to_env_variables

        if words[:1] != ["launch"]:
            _refuse("expected `teson accelerate launch …`; run its other commands without teson")
        parser = launch.launch_command_parser()
        parser.set_defaults(max_restarts=None)  # Our default applies unless the user gives one.
        arguments = self._parse(parser, words[1:])
        # Accelerate has options with these names of ours, but does not always pass them on.
        self._given += [f"--env={each}" for each in arguments.env or []]
        if arguments.max_restarts is not None:
            self._given.append(f"--max-restarts={arguments.max_restarts}")
            arguments.max_restarts = None
        plain_deepspeed = launch.prepare_deepspeed_cmd_env

        def one_process(settled: argparse.Namespace) -> NoReturn:
            if getattr(settled, "mpirun_hostfile", None):
                _refuse("accelerate's --mpirun_hostfile is not supported; use `teson torchrun`")
            environment = launch.prepare_simple_launcher_cmd_env(settled)[1]
            script = _literal([settled.training_script, *settled.training_script_args])
            self._run(["--rank-variables=none", *_kind_of(settled)], script, environment)

        def prepare_deepspeed(settled: argparse.Namespace) -> Any:
            command, environment = prepare_ranks(plain_deepspeed, settled)
            if command:  # Without a command, Accelerate goes through torchrun.
                os.environ.update(environment)
                lines = convert_dict_to_env_variables(environment)
                self._exported = _variables_in("".join(lines))
                self.deepspeed(command[1:])
            return command, environment

        def prepare_ranks(plain: Original, settled: argparse.Namespace) -> Any:
            settled.machine_rank = settled.machine_rank or 0  # Only one command may be given.
            return plain(settled)

        def elsewhere(*_: object) -> NoReturn:
            _refuse("accelerate's launchers for TPUs and SageMaker are not supported")

        ACCELERATE.replace(f"{launch.__name__}:simple_launcher", one_process)
        ACCELERATE.replace(f"{launch.__name__}:prepare_deepspeed_cmd_env", prepare_deepspeed)
        ACCELERATE.wrap(f"{launch.__name__}:prepare_multi_gpu_env")(prepare_ranks)
        for name in ("tpu_launcher", "tpu_pod_launcher", "sagemaker_launcher"):
            with contextlib.suppress(MissingName):
                ACCELERATE.replace(f"{launch.__name__}:{name}", elsewhere)
        ACCELERATE.replace("torch.distributed.run:run", self._torchrun)
        launch.launch_command(arguments)

    def deepspeed(self, words: list[str]) -> None:
        from deepspeed.launcher import runner

        with PYTHON.wrapping("argparse:ArgumentParser.parse_args", lambda _, parser, **__: parser):
            parser = runner.parse_args()
        arguments = self._parse(parser, words)
        for name in _DEEPSPEED_REFUSED:
            if getattr(arguments, name, None):
                _refuse(f"deepspeed's --{name} is not supported; leave it out")
        if not getattr(arguments, "no_ssh", False):  # Tesón reaches the hosts, and finds rank 0.
            arguments.no_ssh_check = True
            arguments.master_addr = arguments.master_addr or "127.0.0.1"
        DEEPSPEED.replace(f"{runner.__name__}:parse_args", lambda *_: arguments)
        DEEPSPEED.replace(
            f"{runner.__name__}:encode_world_info",
            lambda slots: self._run_deepspeed(arguments, slots),
        )
        runner.main()

    def _parse(self, parser: argparse.ArgumentParser, words: list[str]) -> argparse.Namespace:
        """Parses the launcher's options and ours. The launcher's option wins a clash of names."""
        for option in self._options:
            name = option.removesuffix("=")
            with contextlib.suppress(argparse.ArgumentError):
                if option == name:
                    parser.add_argument(name, dest="teson", action="append_const", const=name)
                else:
                    parser.add_argument(name, dest="teson", action="append", type=option.__add__)

        def expand(plain: Original, *given: object) -> list[Any]:
            """Matches no abbreviation of our options, which could clash with the script's."""
            return [match for match in plain(*given) if match[0].dest != "teson"]

        with PYTHON.wrapping("argparse:ArgumentParser._get_option_tuples", expand):
            arguments = parser.parse_args(words)
        self._given += vars(arguments).pop("teson") or []
        return arguments

    def _torchrun(self, arguments: argparse.Namespace) -> NoReturn:
        # Accelerate makes "None" of a missing --main_process_ip. Tesón then finds the hosts itself.
        if arguments.master_addr == "None" or arguments.rdzv_endpoint.startswith("None:"):
            if arguments.node_rank:
                _refuse("--machine_rank needs --main_process_ip, the address of machine 0")
            arguments.master_addr = arguments.master_port = None
            arguments.rdzv_endpoint = arguments.node_rank = None
        options = []
        for name, value in vars(arguments).items():
            option = "--" + name.replace("_", "-")
            if option in self._options and value:
                options.append(option)
            elif f"{option}=" in self._options and value not in (None, ""):
                options.append(f"{option}={value}")
        self._run(options, [arguments.training_script, *arguments.training_script_args], os.environ)

    def _run_deepspeed(
        self, arguments: argparse.Namespace, slots: dict[str, list[int]]
    ) -> NoReturn:
        from deepspeed.accelerator import get_accelerator

        gpus = next(iter(slots.values()))
        if any(each != gpus for each in slots.values()):
            _refuse(
                f"any host must be able to replace another, so give all the same slots: {slots}"
            )
        environment = dict(os.environ)
        get_accelerator().set_visible_devices_envs(environment, gpus)
        options = [f"--nnodes={len(slots)}", f"--nproc-per-node={len(gpus)}", *_kind_of(arguments)]
        options += ["--rank-variables=deepspeed", f"--master-port={arguments.master_port}"]
        if arguments.enable_each_rank_log != "None":
            options += [f"--log-dir={arguments.enable_each_rank_log}", "--redirects=3"]
        if getattr(arguments, "no_ssh", False):
            options += [f"--node-rank={arguments.node_rank}"]
            options += [f"--master-addr={arguments.master_addr}"]
        elif len(slots) > 1:
            has_hosts = any(each.startswith("--hosts=") for each in self._given)
            if not has_hosts and arguments.launcher != "slurm":
                options.append(f"--hosts={','.join(slots)}")
            if getattr(arguments, "ssh_port", None):
                _refuse("deepspeed's --ssh_port is not supported; set Port in ~/.ssh/config")
            self._export_as_deepspeed(environment)
        script = _literal([arguments.user_script, *arguments.user_args])
        if not arguments.no_local_rank:
            script.insert(1, "--local_rank=${local_rank}")
        self._run(options, script, environment)

    def _export_as_deepspeed(self, environment: dict[str, str]) -> None:
        from deepspeed.accelerator import get_accelerator
        from deepspeed.launcher import runner

        folders = (os.getcwd(), environment.get("PYTHONPATH"))
        environment["PYTHONPATH"] = ":".join(filter(None, folders))
        prefixes = (*runner.EXPORT_ENVS, *get_accelerator().export_envs())
        exported = {name: value for name, value in environment.items() if name.startswith(prefixes)}
        for folder in runner.DEEPSPEED_ENVIRONMENT_PATHS:
            with contextlib.suppress(FileNotFoundError):
                text = os.fsdecode(Path(folder, runner.DEEPSPEED_ENVIRONMENT_NAME).read_bytes())
                exported |= _as_a_shell_reads(_variables_in(text), environment | exported)
        self._exported = exported | self._exported  # The file may be from an earlier launch.
        environment |= self._exported

    def _run(
        self, options: list[str], script: list[str], environment: Mapping[str, str]
    ) -> NoReturn:
        # Other hosts get the launcher's variables too.
        for name, value in environment.items():
            is_needed = name in self._exported or self._environment.get(name) != value
            if is_needed and name.isidentifier() and not name.startswith(("TESON_", "SLURM")):
                options.append(f"--env={name}")
        sys.stdout.flush()
        words = [
            self._program,
            "torchrun",
            *options,
            *self._given,
            "--",
            script[0],
            "--",
            *script[1:],
        ]
        os.execve(self._program, words, environment)


def _kind_of(arguments: argparse.Namespace) -> list[str]:
    flags = {"--module": arguments.module, "--no-python": arguments.no_python}
    return [name for name, is_set in flags.items() if is_set]


def main() -> None:
    program, options, launcher, *words = sys.argv[1:]
    sys.argv = [f"teson {launcher}", *words]
    translation = Translation(program, options.split())
    try:
        if launcher == "accelerate":
            translation.accelerate(words)
        else:
            translation.deepspeed(words)
    except ModuleNotFoundError as error:
        _refuse(f"{error} in '{sys.executable}'; activate its environment, or set TESON_PYTHON")
    except MissingName as error:
        _refuse(f"`teson {launcher}` cannot work with {error}")
    _refuse(f"this release of {launcher} has started the script without Tesón")
