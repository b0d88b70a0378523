"""Builds tools/Dockerfile with the wheel under test, and runs containers of it with podman.

No registry is needed, since debootstrap makes the base. All layers stay in build/image, so only the
first build installs packages. Containers have no network unless a test gives them its own.
"""

from __future__ import annotations

import ast
import hashlib
import os
import resource
import runpy
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from baselines import locked
from harness import Skip
from user import SOURCE, run
from wheels import built_wheel, fingerprint

FOLDER = SOURCE / "build/image"
BASE = "localhost/teson-test-base:13"
IMAGE = "localhost/teson-test:latest"
DEBIAN = "trixie"  # as in the Dockerfile's default base
# podman refuses a long path for its state.
STATE = f"/run/teson-image-{hashlib.sha256(bytes(FOLDER)).hexdigest()[:8]}"
STORAGE = [
    f"--root={FOLDER}/storage",
    f"--runroot={STATE}/storage",
    "--storage-driver=overlay",
    "--storage-opt=overlay.skip_mount_home=true",  # A mount would keep `make clean` from working.
]
PODMAN = ["podman", *STORAGE, f"--tmpdir={STATE}/podman", "--cgroup-manager=cgroupfs"]
# The container's cgroup lies within the test's. Only volumes are writable.
RUN = [*PODMAN, "run", "--rm", "--pull=never", "--cgroups=no-conmon", "--cgroup-parent=."]
RUN += ["--passwd=false", "--http-proxy=false", "--read-only", "--read-only-tmpfs=false"]
# podman's default limits may be higher than this process is allowed to set.
RUN += ["--ulimit=nproc=4096", f"--ulimit=nofile={resource.getrlimit(resource.RLIMIT_NOFILE)[1]}"]


def pip_settings() -> dict[str, str]:
    """Returns the settings that tell this machine's pip where packages are."""
    lines = run(sys.executable, "-m", "pip", "config", "list").splitlines()
    settings = {}
    # Variables, which pip lists as `:env:.NAME`, override the files.
    for line in sorted(lines, key=lambda each: each.startswith(":env:")):
        key, _, value = line.partition("=")
        if (name := key.rpartition(".")[2]) in ("cert", "find-links", "index-url"):
            settings[name] = ast.literal_eval(value)
    return settings


def share_pip_settings(file: Path) -> list[str]:
    """Returns the options with which a build's pip finds packages where this machine's does."""
    options, text = [f"--volume={file}:/etc/pip.conf:ro"], "[global]\n"
    for name, value in pip_settings().items():
        paths = {word: f"/run/host{word}" for word in value.split() if os.path.exists(word)}
        options += [f"--volume={outside}:{inside}:ro" for outside, inside in paths.items()]
        words = [paths.get(word, word) for word in value.split()]
        text += f"{name} = {' '.join(words)}\n"
    file.write_text(text)
    return options


def make_base() -> None:
    with tempfile.TemporaryDirectory(dir=FOLDER) as scratch:
        root = Path(scratch, "root")
        run("debootstrap", "--variant=minbase", DEBIAN, root)
        (root / "etc/resolv.conf").unlink()
        shutil.rmtree(root / "var/cache/apt/archives")
        path = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        if "find-links" in pip_settings():
            # A local wheel of torch spares gigabytes, but fits only this machine's Python.
            if not shutil.which("micromamba"):
                raise Skip("the image needs micromamba, for a Python that fits pip's find-links")
            create = ["micromamba", "create", "--yes", "--quiet", "--always-copy"]
            create += ["--override-channels", "--channel=conda-forge"]
            create += [f"--prefix={root}/opt/python", "--relocate-prefix=/opt/python"]
            run(*create, f"python={sys.version_info.major}.{sys.version_info.minor}")
            (root / "usr/local/bin/python3").symlink_to("/opt/python/bin/python3")
        run("tar", "-C", root, "-cf", f"{scratch}/root.tar", ".")
        run(*PODMAN, "import", f"--change=ENV PATH={path}", f"{scratch}/root.tar", BASE)


def build(dockerfile: Path, tag: str, **arguments: str) -> None:
    """Builds an image with these build arguments, from the folder of `make package`."""
    wheel = built_wheel()
    with tempfile.TemporaryDirectory(dir=FOLDER) as scratch:
        context = Path(scratch, "context")
        runpy.run_path(str(SOURCE / "tools/package"))["lay_out"](wheel, context)
        shutil.copy(wheel, context)
        options = share_pip_settings(Path(scratch, "pip.conf"))
        options += [f"--build-arg={name}={value}" for name, value in arguments.items()]
        options += ["--layers", "--isolation=chroot", "--pull-never", f"--tag={tag}"]
        run("buildah", *STORAGE, "bud", *options, f"--file={dockerfile}", context)


def built_image() -> str:
    """Returns the image's name. It skips the test where podman cannot run containers."""
    if os.geteuid() != 0:
        raise Skip("building the image needs root")
    for program in ("podman", "buildah", "debootstrap"):
        if not shutil.which(program):
            raise Skip(f"the image needs {program} (tools/setup --soak-tools)")
    FOLDER.mkdir(parents=True, exist_ok=True)
    with locked(FOLDER / "build"):
        if not output_or_skip(*PODMAN, "images", "--quiet", f"--filter=reference={BASE}"):
            make_base()
        output_or_skip(*RUN, "--network=none", "--memory=1g", BASE, "true")
        index = os.environ.get("TESON_TORCH_INDEX", "")
        tools = [SOURCE / "tools" / name for name in ("Dockerfile", "package", "torch_wheel.py")]
        inputs = index + fingerprint([built_wheel(), *tools, *SOURCE.glob("configs/*")])
        stamp = FOLDER / "inputs"
        if not stamp.exists() or stamp.read_text() != inputs:
            stamp.unlink(missing_ok=True)
            build(SOURCE / "tools/Dockerfile", IMAGE, BASE=BASE, TESON_TORCH_INDEX=index)
            run(*PODMAN, "image", "prune", "--force")  # the layers of earlier wheels
            stamp.write_text(inputs)
    return IMAGE


def derive(dockerfile: Path, name: str, **arguments: str) -> str:
    """Builds a further image, and returns its name. The lock keeps its layers from being pruned."""
    tag = f"localhost/teson-test-{name}:latest"
    with locked(FOLDER / "build"):
        build(dockerfile, tag, **arguments)
    return tag


def output_or_skip(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise Skip(f"podman cannot run containers here: {done.stderr.strip()}")
    return done.stdout


def remove_containers(label: str) -> None:
    """Containers outlive a podman that was killed."""
    found = run(*PODMAN, "ps", "--all", "--quiet", f"--filter=label={label}").split()
    if found:
        run(*PODMAN, "rm", "--force", "--ignore", "--time=0", *found)
