"""A missing library and a wrong torch are reported with the command that fixes them."""

import shutil
import sys

from interpreter import BUILD
from user import SOURCE, TORCH_VERSION, run


def test_missing_libraries_are_named_together(tmp_path):
    hidden = [f"-DCMAKE_DISABLE_FIND_PACKAGE_{name}=ON" for name in ("spdlog", "nlohmann_json")]
    hidden.append("-DCMAKE_DISABLE_FIND_PACKAGE_gRPC=ON")  # It is optional, so it is not named.
    said = run("cmake", "-GNinja", "-S", SOURCE, "-B", tmp_path, *hidden, status=1)
    assert "sudo apt-get install libspdlog-dev nlohmann-json3-dev\n" in said, said
    assert "environment.yml" in said, said


def test_only_the_release_of_torch_must_match(tmp_path):
    programs = tmp_path / "teson/bin"
    programs.mkdir(parents=True)
    (tmp_path / "torch").mkdir()
    teson = shutil.copy(BUILD / "bin/teson", programs)
    (programs / "teson-worker").symlink_to("/bin/echo")
    (programs / "torch_version").write_text("2.13.0")
    for version in ("2.13.0", "2.13.0+cpu", "2.13.0+cu130", "2.13.0+rocm7.1"):
        (tmp_path / "torch/version.py").write_text(f"__version__ = '{version}'\n")
        assert run(teson, "devices") == "devices\n"
    for version in ("2.13.1", "2.9.0"):
        (tmp_path / "torch/version.py").write_text(f"__version__ = '{version}+cpu'\n")
        for command in (["devices"], ["train", SOURCE / "configs/tiny.toml"]):
            said = run(teson, *command, status=2, cwd=tmp_path)
            assert f"found {version}" in said and "pip install torch==2.13.0" in said, said
    assert not (tmp_path / "runs").exists()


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
    assert "2.13.0 or newer, but found 2.9.1" in ask(status=1)
    assert ask(TESON_WITH_TORCH="OFF") == "[] torch>=2.6\n"
