"""Prints the runs and steps that tracked.py has left in each tracker's own files."""

import json
import pathlib

import mlflow
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from wandb.proto.wandb_internal_pb2 import Record


def wandb_lines(path):
    """The file is a LevelDB log after a header of seven bytes."""
    data, at, record = path.read_bytes(), 7, b""
    while at + 7 <= len(data):
        size, kind = int.from_bytes(data[at + 4 : at + 6], "little"), data[at + 6]
        record, at = record + data[at + 7 : at + 7 + size], at + 7 + size
        at += -at % 32768 if -at % 32768 < 7 else 0
        if kind in (1, 4):
            items, record = Record.FromString(record).history.item, b""
            yield {each.key or each.nested_key[0]: json.loads(each.value_json) for each in items}


client = mlflow.MlflowClient()
runs = [run.info.run_id for run in client.search_runs(["0"])]
boards = {str(path.parent) for path in pathlib.Path("out").rglob("events.*")}
files = sorted(pathlib.Path("wandb").glob("offline-*/*.wandb"))
lines = [line for file in files for line in wandb_lines(file)]
found = {
    "mlflow": (runs, [each.step for each in client.get_metric_history(runs[0], "loss")]),
    "tensorboard": (
        boards,
        [e.step for e in EventAccumulator(min(boards)).Reload().Scalars("train/loss")],
    ),
    "wandb": (
        {f.name for f in files},
        [x["train/global_step"] for x in lines if "train/loss" in x],
    ),
}
final = len(client.get_metric_history(runs[0], "final")), sum("final" in line for line in lines)
print(
    json.dumps({k: {"runs": len(v[0]), "steps": v[1]} for k, v in found.items()} | {"final": final})
)
