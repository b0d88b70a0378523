"""A missing library and a wrong torch are reported with the command that fixes them."""

import os
import shutil
import sys
import types

import pytest
from gpu_tools import write_program
from interpreter import BUILD
from user import SOURCE, TORCH_VERSION, run


def test_missing_libraries_are_named_together(tmp_path):
    hidden = [f"-DCMAKE_DISABLE_FIND_PACKAGE_{name}=ON" for name in ("spdlog", "nlohmann_json")]
    hidden.append("-DCMAKE_DISABLE_FIND_PACKAGE_gRPC=ON")  # It is optional, so it is not named.
    said = run("cmake", "-GNinja", "-S", SOURCE, "-B", tmp_path, *hidden, status=1)
    assert "sudo apt-get install libspdlog-dev nlohmann-json3-dev\n" in said, said
    assert "environment.yml" in said, said


@pytest.mark.parametrize(
    ("program", "answer", "complaint"),
    [
        ("cmake", "cmake version 3.22.1", "CMake 3.25 or newer, but this system has 3.22.1"),
        ("g++", "11.4.0", "GCC 12 or newer, but this system has 11.4.0"),
        ("apt-cache", "  Candidate: 1.74.0.3ubuntu7", "Boost 1.81 or newer, but this system has"),
    ],
)
def test_an_old_toolchain_is_refused_before_any_download(tmp_path, program, answer, complaint):
    """The versions are those of Ubuntu 22.04."""
    (tmp_path / "tools").mkdir()
    setup = shutil.copy(SOURCE / "tools/setup", tmp_path / "tools")
    answers = {"cmake": "cmake version 4.1.0", "g++": "15.2.0", "apt-cache": "", "dpkg-query": ""}
    for name, text in (answers | {program: answer}).items():
        write_program(tmp_path / "bin" / name, f"echo '{text}'")
    env = dict.fromkeys(("CXX", "CMAKE_PREFIX_PATH", "BOOST_ROOT"), "")
    env |= {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}", "TESON_SKIP_APT": "1"}
    said = run(setup, status=1, env=env)
    assert complaint in said and "environment.yml" in said, said
    assert not list((tmp_path / "build").iterdir())


@pytest.mark.parametrize(
    ("found", "is_enough"), [("14.0.2", False), ("15.0.0", True), ("9.1", False)]
)
def test_a_feature_checks_the_version_of_its_library(monkeypatch, found, is_enough):
    monkeypatch.setitem(sys.modules, "pyarrow", types.SimpleNamespace(__version__=found))
    from teson.training.prepare.files import table_records

    with pytest.raises(FileNotFoundError if is_enough else ImportError) as raised:
        next(table_records("/nowhere.parquet", 1, parquet=True))
    assert is_enough or raised.value.name == "pyarrow>=15"


def test_only_the_release_of_torch_must_match(tmp_path):
    programs = tmp_path / "teson/bin"
    programs.mkdir(parents=True)
    (tmp_path / "torch").mkdir()
    teson = shutil.copy(BUILD / "bin/teson", programs)
    (programs / "teson-worker").symlink_to("/bin/echo")
    (programs / "torch_version").write_text("2.13.0")
    for version in ("2.13.0", "2.13.0+cpu", "2.13.0+cu130", "2.13.0+rocm7.1", "2.13.0.post1"):
        (tmp_path / "torch/version.py").write_text(f"__version__ = '{version}'\n")
        assert run(teson, "devices") == "devices\n"
    for version in ("2.13.1", "2.9.0", "2.13.0a0", "2.13.0.dev20260501"):
        (tmp_path / "torch/version.py").write_text(f"__version__ = '{version}+cpu'\n")
        for command in (["devices"], ["train", SOURCE / "configs/tiny.toml"]):
            said = run(teson, *command, status=2, cwd=tmp_path)
            assert f"found {version}" in said and "pip install torch==2.13.0" in said, said
    assert not (tmp_path / "runs").exists()


def test_a_build_against_a_prerelease_accepts_it(tmp_path):
    (tmp_path / "torch").mkdir()
    (tmp_path / "torch/include").symlink_to((BUILD / "torch_include/ATen").resolve().parent)
    wanted = (BUILD / "torch_version").read_text() + "a0"
    (tmp_path / "torch/version.py").write_text(f"__version__ = '{wanted}+8145d63.nv26.06'\n")
    (tmp_path / "CMakeLists.txt").write_text(
        "cmake_minimum_required(VERSION 3.25)\nproject(a NONE)\n"
        f"include({SOURCE}/cmake/Torch.cmake)\n"
        "file(WRITE teson/bin/torch_version ${torch_version})\n"
    )
    run("cmake", "-GNinja", f"-DTESON_TORCH_DIR={tmp_path}/torch", ".", cwd=tmp_path)
    programs = tmp_path / "teson/bin"
    assert (programs / "torch_version").read_text() == wanted
    (programs / "teson-worker").symlink_to("/bin/echo")
    assert run(shutil.copy(BUILD / "bin/teson", programs), "devices") == "devices\n"


@pytest.mark.parametrize("is_packaged", [True, False])
def test_the_worker_finds_the_libraries_that_amds_wheels_preload(tmp_path, is_packaged):
    programs = write_program(tmp_path / "teson/bin/teson-worker", "echo $LD_LIBRARY_PATH").parent
    (tmp_path / "torch/include/ATen").mkdir(parents=True)
    if is_packaged:
        (programs / "torch_version").write_text("2.13.0")
    else:
        (tmp_path / "teson/torch_include").symlink_to(tmp_path / "torch/include")
    (tmp_path / "torch/version.py").write_text("__version__ = '2.13.0+rocm7.14.0a20260601'")
    (tmp_path / "torch/_rocm_init.py").write_text(
        "def initialize():\n import rocm_sdk\n rocm_sdk.initialize_process("
        "preload_shortnames=['amdhip64', 'hiprtc', 'rccl'], check_version='7.14.0')"
    )
    (tmp_path / "rocm_sdk.py").write_text(
        "import pathlib\nHOMES = dict(amdhip64='/core', hiprtc='/core', rccl='/gfx94X')\n"
        "def find_libraries(*names): return [pathlib.Path(HOMES[n], f'lib{n}.so') for n in names]"
    )
    env = {"TESON_PYTHON": sys.executable, "LD_LIBRARY_PATH": "/own"}
    said = run(shutil.copy(BUILD / "bin/teson", programs), "devices", env=env)
    assert said.strip().split(":")[1:] == ["/core", "/gfx94X", "/own"]


def test_a_build_pins_the_installed_torch_or_refuses_it(tmp_path):
    run(sys.executable, "-m", "venv", "--without-pip", tmp_path)
    (site,) = tmp_path.glob("lib/*/site-packages")
    # As pip does in an isolated build.
    (tmp_path / "sitecustomize.py").write_text(f"import sys; sys.path.remove({str(site)!r})")

    def ask(status: int = 0, **variables: str) -> str:
        call = "print(m.get_requires_for_dynamic_metadata({}), m.torch_requirement())"
        command = [tmp_path / "bin/python", "-Bc", f"import package_metadata as m; {call}"]
        environment = {"PYTHONPATH": str(tmp_path), **variables}
        return run(*command, status=status, cwd=SOURCE / "tools", env=environment)

    assert ask().startswith(f"['torch=={TORCH_VERSION}']")
    for name in ("torch", "torch-0.dist-info"):
        (site / name).mkdir()
    metadata = site / "torch-0.dist-info/METADATA"
    metadata.write_text("Name: torch\nVersion: 2.16.0a0+nv\n")
    assert ask() == "[] torch==2.16.0a0\n"
    metadata.write_text("Name: torch\nVersion: 2.9.1\n")
    assert "2.11.0 or newer, but found 2.9.1" in ask(status=1)
    assert ask(TESON_WITH_TORCH="OFF") == "[] torch>=2.3\n"
