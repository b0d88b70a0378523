"""One torchft group of torchtitan, with the example's recipe. It needs no variables of the test.

Each rank appends a line to FOLDER/records/GROUP-RANK after its load, and after each committed step.
The job goes on until there is a file FOLDER/lastN, and then ends after torchtitan's step N.
"""

import argparse
import hashlib
import json
import os
import sys
import time
import uuid
from pathlib import Path
from types import SimpleNamespace

parser = argparse.ArgumentParser()
parser.add_argument("folder")
parser.add_argument("path", help="the folders of titan_on_cpus and of the recipe, as in PYTHONPATH")
parser.add_argument("--pause", type=float, default=0, help="leaves the CPUs to groups that start")
parser.add_argument("--semi-sync")
options = parser.parse_args()
os.chdir(options.folder)
os.environ.update(RUST_LOG="error", OMP_NUM_THREADS="1")
sys.path[:0] = options.path.split(":")
sys.dont_write_bytecode = False  # pip has compiled nothing.

import titan_on_cpus  # noqa: E402

# isort: split
import titan_recipe  # noqa: E402
from torchtitan.experiments.torchft.trainer import (  # noqa: E402
    FaultTolerantTrainer,
    FaultTolerantTrainingEngine,
)

GROUP = int(os.environ["REPLICA_GROUP_ID"])
RANK = int(os.environ["RANK"])
LIFE = uuid.uuid4().hex
plain_load = FaultTolerantTrainingEngine.load_checkpoint
plain_step = FaultTolerantTrainer.train_step


def record(engine, **fields):
    weights = hashlib.sha256()
    for parameter in engine.optim.parameters:
        weights.update(parameter.detach().to_local().numpy().tobytes())
    fields |= {"group": GROUP, "rank": RANK, "life": LIFE, "time": time.time()}
    fields |= {"step": engine.num_completed_steps, "weights": weights.hexdigest()}
    Path("records").mkdir(exist_ok=True)
    with open(f"records/{GROUP}-{RANK}", "a") as file:
        file.write(json.dumps(fields) + "\n")


def load_checkpoint(engine):
    plain_load(engine)
    record(engine, kind="load")


def train_step(trainer, batches):
    time.sleep(options.pause)
    engine = trainer.engine
    manager = engine.ft_manager.manager
    before = manager.current_step()
    plain_step(trainer, batches)
    if manager.current_step() > before and not manager.errored():
        record(engine, kind="step", groups=manager.num_participants(), loss=engine.loss.item())


def should_continue_training(trainer):
    return not Path(f"last{trainer.engine.num_completed_steps}").exists()


def recipe():
    plain = titan_on_cpus.tiny()
    plain.training.steps = 100000
    plain.metrics.log_freq = 100000
    config = titan_recipe.as_group(plain, save_every=5)
    config.checkpointer.keep_latest_k = 3
    config.fault_tolerance.semi_sync_method = options.semi_sync
    return config


FaultTolerantTrainingEngine.load_checkpoint = load_checkpoint
FaultTolerantTrainer.train_step = train_step
FaultTolerantTrainer.should_continue_training = should_continue_training
sys.modules["titan_group"] = SimpleNamespace(recipe=recipe)
titan_on_cpus.train("--module=titan_group", "--config=recipe")
