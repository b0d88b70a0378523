"""One wheel runs `teson launch` beside several releases of torch. `tools/setup --other-torches`
installs them."""

import json
import os
import re
import subprocess

import launching
import pytest
from launching import sha_of
from on_mock_gpus import FOLDER, SHARDS, SOURCE, WAITING, environment
from wheels import built_wheel

pytestmark = pytest.mark.soak

TRAINER = SOURCE / "tests/cuda/scripts/any_release.py"


def install_beside(case, folder):
    """Returns the programs of a new environment with the wheel and the folder's packages."""
    python, new = folder / "venv/bin/python", case.folder / "venv"
    if not python.exists():
        pytest.skip(f"no {folder.name}; run tools/setup --other-torches")
    subprocess.check_call([python, "-m", "venv", "--without-pip", new])
    theirs, ours = (
        next(each.glob("lib/python3.??/site-packages")) for each in (python.parents[1], new)
    )
    (ours / "other.pth").write_text(f"import site; site.addsitedir({str(theirs)!r})")
    pip = [new / "bin/python", "-m", "pip", "install", "--quiet", "--no-deps", "--no-index"]
    subprocess.check_call([*pip, "--no-compile", built_wheel()])
    return new / "bin"


def result_in(text):
    return json.loads(re.search("RESULT (.*)", text)[1])


@pytest.mark.parametrize(
    "release, device",
    [("2.16.0", "cuda"), ("2.13.0", "cuda"), ("2.11.0", "cuda"), ("2.7.1", "cpu")],
)
def test_a_sharded_trainer_survives_a_kill(case, release, device):
    folder = FOLDER if release == "2.16.0" else SOURCE / f"build/torch-{release}"
    programs = install_beside(case, folder)
    env = {"PYTHONPATH": ""}
    if device == "cuda":
        env |= environment(folder)

    def launch(name, sets=(), **arguments):
        sets = [f"model.python={programs / 'python'}", *sets]
        run = launching.start(
            case, name, [TRAINER], sets=sets, env=env, program=programs / "teson", **arguments
        ).wait(900)
        assert run.status == 0, run.text()[-4000:]
        return run

    variables = os.environ | launching.ENVIRONMENT | env | {"MOCK_CUDA_GPUS": "1"}
    command = [programs / "python", TRAINER]
    plain = result_in(subprocess.check_output(command, env=variables, cwd=case.folder, text=True))
    assert plain["torch"].startswith(release) and plain["device"] == device

    kill = ["kill:replica=1,step=3,phase=reduce"]
    killed = launch("killed", WAITING, replicas=2, options=SHARDS, inject=kill)
    assert "is back" in killed.text() and "host memory" not in killed.text(), killed.text()
    assert killed.summary()["steps_lost"] == 0
    assert sha_of(killed) == sha_of(launch("undisturbed"))
    found = result_in(killed.text())
    assert (found["torch"], found["device"]) == (plain["torch"], device)
    assert found["losses"] == pytest.approx(plain["losses"], rel=1e-4)
