"""The Trainer's sides of `teson devices --bench`. one_rank.py takes the place of torchrun, whose
collectives the mock lacks."""

import pathlib
import sys

from teson.bench import sides
from teson.bench.workload import Workload

folder, run = pathlib.Path.cwd(), sides._run
workload = Workload((384, 1, 6, 2, 1024, 512), 16, 1, ranks=2, features=("checkpointing",))
own = sides.train_trainer(workload, folder / "own", "teson launch")
assert "--shards 2 takes the place" in (folder / "own.log").read_text()
one_rank = [sys.executable, pathlib.Path(__file__).with_name("one_rank.py"), "torch", "2"]
script = pathlib.Path(sides.__file__).with_name("trainer.py")
sides._run = lambda command, *rest: run([*one_rank, script, *command[-2:]], *rest)
peer = sides.train_trainer(workload, folder / "peer", "torchrun")
print(own, peer)
assert min(own.peak_bytes, peer.peak_bytes) > 16 * 1.9e6 / 2
