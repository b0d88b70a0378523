"""`teson torchrun` finds a hung GPU through the flight recorders of torch's own NCCL backends.

The backends and their recorders are torch's. Only CUDA and the NCCL library are mocks.
`tools/setup --other-torches` installs torch 2.16.
"""

import pickle

import pytest
from on_mock_gpus import FOLDER, SCRIPTS, SOURCE, environment
from torchrunning import TWO, expect, start

pytestmark = [pytest.mark.soak, pytest.mark.waits]

OLDER = SOURCE / "build/torch-2.13.0"
# Before step 1, DDP gathers once and broadcasts twice. In step 2, it broadcasts twice more.
STUCK = 3 + 2 + 8


def train(case, folder, backend, *options, **variables):
    library = folder / "mock/libblocking_nccl.so"
    if not library.exists():
        pytest.skip(f"no mock GPUs in {folder}; run tools/setup --other-torches")
    variables |= environment(folder) | {"TESON_PYTHON": folder / "venv/bin/python"}
    variables["LD_PRELOAD"] = f"{library}:{variables['LD_PRELOAD']}"
    options = [*TWO, "--resume=--checkpoint {state.pt}", *options]
    return start(case, *options, SCRIPTS / "hung_gpu.py", backend, **variables).wait(900)


@pytest.mark.parametrize(
    "folder, recorder", [(FOLDER, "nccl2"), (OLDER, "nccl")], ids=["2.16", "2.13"]
)
def test_a_hung_gpu_ends_by_default(case, folder, recorder):
    """Both ranks spin, which looks like work. Only the recorder tells that they wait."""
    run = train(case, folder, "nccl", TORCH_NCCL_ENABLE_TIMING=1)
    unfinished = f"unfinished: {recorder}:all_reduce #{STUCK} of default_pg, scheduled"
    expect(run, 0, unfinished, "resumed from step 5 (weights match", "step 10: loss")
    assert "counts as working" not in run.text(), run.text()
    # Only the old backend records whether a GPU has started a collective.
    assert ("the others wait for rank 1" in run.text()) == (recorder == "nccl"), run.text()
    entries = pickle.loads((run.folder / f"logs/flight-{recorder}/rank_0").read_bytes())["entries"]
    assert [each["retired"] for each in entries] == [True] * (STUCK - 1) + [False]


def test_what_cannot_be_seen_is_said_once(case):
    run = train(case, FOLDER, "nccl-lazy", "--hang-timeout=30")
    expect(run, 0, f"unfinished: nccl-lazy:all_reduce #{STUCK}")
    assert run.text().count("backend 'nccl-lazy' has no counts") == 1, run.text()


def test_a_recorder_that_is_off_is_said_once(case):
    run = expect(train(case, FOLDER, "nccl", "--hang-timeout=30", TORCH_FR_BUFFER_SIZE=0), 0)
    assert run.text().count("flight recorder is off") == 1, run.text()
    assert "unfinished:" not in run.text()
