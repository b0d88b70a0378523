"""The Trainer's sides of `teson devices --bench`. one_rank.py takes the place of torchrun, whose
collectives the mock lacks."""

import pathlib
import sys

from teson import bench
from teson.program import output_of

folder, run = pathlib.Path.cwd(), bench._run
sets = ["model.layers=1", "model.vocabulary=512", "batch.sequence_length=16", "train.compute=bf16"]
sets += ["train.device=cuda", "cluster.shards=2", "batch.lanes=2", "data.corpus=builtin:tiny"]
(folder / "job.toml").write_text(bench._JOB)
config = output_of("config", "job.toml", *(f"--set={s}" for s in bench._settings("") + sets))
own = bench._train_script(config, folder / "own", True)
assert "--shards 2 takes the place" in (folder / "own.log").read_text()
one_rank = [sys.executable, pathlib.Path(__file__).with_name("one_rank.py"), "torch", "2"]
bench._run = lambda command, *rest: run([*one_rank, *command[-3:]], *rest)
peer = bench._train_script(config, folder / "peer", False)
print(own, peer)
assert min(own.peak_bytes, peer.peak_bytes) > 16 * 1.9e6 / 2
