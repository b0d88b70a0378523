"""What a worker's memory comes to, as the kernel counts it (VmHWM)."""

import checkpoint_file
from harness import main

LAYERS = 8
SETS = ["model.hidden=384", "model.heads=6", "model.kv_heads=6", "model.feed_forward=1024", f"model.layers={LAYERS}", "batch.lanes=2",
        "batch.sequences=1", "batch.sequence_length=32", "train.steps=3", "optimizer.warmup_steps=0", "cluster.replicas=1", "cluster.shards=2"]


def workers_that_share_need_less(case):
    sets = {"nothing": ["cluster.replicas=2", "cluster.shards=1"], "update": [], "weights": ["cluster.share=weights"]}
    runs = {shared: case.train(shared, sets=SETS + more) for shared, more in sets.items()}
    peaks = {shared: max(run.summary()["memory_peaks"]) for shared, run in runs.items()}
    weights = len(checkpoint_file.newest(runs["update"].folder / "checkpoints")[1])
    # Half of the weights, of both moments, and of two sums is another worker's. A lane's gradient comes on top.
    assert peaks["nothing"] - peaks["update"] > 0.8 * weights * (5 / 2 - 1), (peaks, weights)
    # Of a lane's gradient there are three blocks at the most.
    assert peaks["update"] - peaks["weights"] > 0.8 * weights * (1 - 3 / LAYERS), (peaks, weights)


main(workers_that_share_need_less)
