"""Another CMake project builds examples/own_model.cpp with an installed Tesón, and trains it."""

import shutil
import tempfile
from pathlib import Path

import pytest
from interpreter import BUILD
from user import SOURCE, run

pytestmark = pytest.mark.soak

PROJECT = """cmake_minimum_required(VERSION 3.25)
project(consumer LANGUAGES CXX)
set(CMAKE_CXX_STANDARD 20)
find_package(teson REQUIRED COMPONENTS engine)
add_executable(own_model own_model.cpp)
target_link_libraries(own_model PRIVATE teson::engine)
"""


def test_another_project_builds_and_trains_a_model():
    with tempfile.TemporaryDirectory() as folder:
        run("cmake", "--install", BUILD, "--prefix", f"{folder}/prefix")
        Path(folder, "CMakeLists.txt").write_text(PROJECT)
        shutil.copy(SOURCE / "examples/own_model.cpp", folder)
        run("cmake", "-GNinja", "-Bbuild", f"-DCMAKE_PREFIX_PATH={folder}/prefix", cwd=folder)
        run("cmake", "--build", "build", cwd=folder)
        config = (SOURCE / "configs/tiny.toml").read_text()
        config = config.replace('preset = "tiny"', 'module = "build/own_model"')
        assert "own_model" in config
        Path(folder, "job.toml").write_text(config)
        run(BUILD / "bin/teson", "train", "job.toml", "--steps", "12", cwd=folder)
