# ctest: parallel
"""teson plan: what it says that a worker has and sends is what a run shows, and a budget is held against it."""

import json
import re
import resource
import subprocess

from harness import APART, TESON, TINY, main, wait_until
from namespaces import Machines
from network import Program

# After two steps all memory was used once: the copy for a checkpoint, and what workers show each other by turns.
STEPS = ["cluster.replicas=1", "train.steps=3", "optimizer.warmup_steps=0", "checkpoint.every=1", "checkpoint.keep=1"]
# About 13 million parameters.
MODEL = STEPS + ["model.preset=small-3m", "model.hidden=384", "model.layers=8", "model.heads=6", "model.kv_heads=3", "model.feed_forward=1024",
                 "batch.lanes=2", "batch.sequences=4", "batch.sequence_length=128"]
WAYS = {"alone": [], **{share: ["cluster.shards=2", f"cluster.share={share}"] for share in ("update", "gradients", "weights")}}
# In which a pass has its memory.
HUGE_PAGE = 2 << 20


def options(sets):
    return [word for value in sets for word in ("--set", value)]


def plan(sets, machines=1):
    command = [TESON, "plan", TINY, *options(sets), "--nodes", str(machines), "--json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=20, check=True)
    return json.loads(done.stdout)


def the_planned_state_is_what_the_workers_save_to_the_byte(case):
    """Resident memory depends on the CPU, so bench/bench_plan.py reports it instead."""
    shape = ["model.hidden=128", "model.layers=2", "model.heads=4", "model.kv_heads=2", "model.feed_forward=256", "model.tied_head=true"]
    # The embedding, two blocks of attention, SwiGLU and two norms, and the final norm.
    parameters = 512 * 128 + 2 * (2 * 128 * (128 + 64) + 3 * 128 * 256 + 2 * 128) + 128
    rotary_bytes = 2 * 4 * 64 * 32  # cosines and sines in fp32, for a sequence of 64 and a head size of 32
    for way, sharding in WAYS.items():
        sets, shards = STEPS + shape + sharding, 2 if sharding else 1
        planned = plan(sets)
        assert planned["parameters"] == parameters, (way, planned)
        manifest = max(case.train(way, sets=sets).folder.glob("checkpoints/inc-*/manifest.json"))
        sections = json.loads(manifest.read_text())["checkpoint"]["sections"]
        saved = {section["name"]: [file["bytes"] for file in section["files"]] for section in sections}
        for name in ("weights", "adam_m", "adam_v"):
            assert len(saved[name]) == shards and sum(saved[name]) == 4 * parameters, (way, saved)
        held = planned["held_by"]
        assert shards * (held["weights"] - rotary_bytes) == sum(saved["weights"]), (way, held)
        assert shards * held["optimizer"] == sum(saved["adam_m"] + saved["adam_v"]), (way, held)
        assert shards * held["buffers"] == 3 * 4 * parameters, (way, held)  # the checkpoint's copy


def activations_are_those_that_the_compiler_plans(case):
    for more in ([], ["train.recompute=full"], ["train.compute=bf16", "model.tied_head=false", "batch.sequences=8"],
                 ["model.feed_forward=1024", "model.query_key_norm=true"], ["model.vocabulary=32000", "batch.sequence_length=256"]):
        sets = ["model.preset=small-3m", *more]
        shown = subprocess.run([TESON, "graph", TINY, "--module", "model.norm", *options(sets)], capture_output=True, text=True, timeout=60, check=True)
        compiled = 1e6 * float(re.search(r"Planned memory: ([\d.]+) MB", shown.stdout).group(1))
        compiled = (compiled // HUGE_PAGE + 1) * HUGE_PAGE
        planned = plan(sets)["held_by"]["activations"]
        assert abs(planned - compiled) <= HUGE_PAGE, (sets, planned, compiled)


def sent_by_a_worker(case, name, sets, prefix):
    """Bytes in a step, as the kernel counts them."""
    with Machines("alone") as machine:
        def sent():
            """Bytes through the loopback interface, over which workers talk where a run has hosts."""
            lines = subprocess.run([*machine.on_near(), "cat", "/proc/net/dev"], capture_output=True, text=True, check=True).stdout
            return int(re.search(r"lo:(?:\s+\d+){8}\s+(\d+)", lines).group(1))
        counts = []
        for steps in (2, 6):
            before = sent()
            run = case.start(f"{name}{steps}", sets=[*sets, f"train.steps={steps}"], prefix=machine.on_near(),
                             arguments=["--nodes", "1", "--listen", "tcp:127.0.0.1:0"])
            wait_until(run.folder.exists, 20, run.text)
            with Program([TESON, "host", "--join", run.folder], [*machine.on_near(), *prefix]):
                assert run.wait().status == 0, run.text()
            counts.append(sent() - before)
    return (counts[1] - counts[0]) / 4 / 4  # steps, workers


def workers_send_as_much_as_was_planned(case):
    sets = ["model.preset=small-3m", "cluster.replicas=2", "cluster.shards=2", "batch.lanes=8", "batch.sequences=1", "batch.sequence_length=16",
            "optimizer.warmup_steps=0"]
    for name, share, prefix in (("near", "weights", []), ("update", "update", APART), ("weights", "weights", APART)):
        # The run has one host, and so would not choose the buckets that the plan chooses for four.
        shared = [*sets, f"cluster.share={share}", "cluster.bucket_mb=4"]
        counted = sent_by_a_worker(case, name, shared, prefix)
        planned = plan(shared, machines=4 if prefix else 1)["sent_bytes_per_rank"]
        assert abs(planned / counted - 1) < 0.02, (name, planned, counted)


def a_run_that_needs_more_than_its_budget_is_refused_with_who_needs_what(case):
    sets = MODEL + ["train.steps=1"]
    planned = plan(sets + ["train.recompute=full"])["peak_bytes_per_rank"]
    run = case.train("refused", status=2, sets=sets + [f"train.memory_budget={0.98 * planned}"])
    for part in ("train.memory_budget", "weights", "gradients", "optimizer", "activations"):
        assert part in run.text(), run.text()
    assert not run.folder.exists()
    run = case.train("huge", status=2, sets=["model.preset=llama3.1-405b"])
    assert "this machine has" in run.text() and not run.folder.exists(), run.text()


def a_budget_is_kept_by_computing_more(case):
    plain = case.train("plain", sets=MODEL)
    budget = 0.98 * plan(MODEL)["peak_bytes_per_rank"]
    run = case.train("within", sets=MODEL + [f"train.memory_budget={budget}"])
    assert 'train.recompute = "full"' in run.text(), run.text()
    assert plan(MODEL + ["train.recompute=full"])["peak_bytes_per_rank"] <= budget
    assert run.summary()["weights_sha256"] == plain.summary()["weights_sha256"]


def a_long_context_costs_nothing_beyond_a_sequence(case):
    """Its RoPE tables would take 2 GB."""
    short = [*STEPS, "model.head_size=256", "model.context=128"]
    long = [*short, "model.context=1000000"]
    assert plan(long)["peak_bytes_per_rank"] == plan(short)["peak_bytes_per_rank"]
    runs = [case.train(name, sets=sets) for name, sets in (("short", short), ("long", long))]
    assert runs[0].summary()["weights_sha256"] == runs[1].summary()["weights_sha256"]
    assert runs[1].summary()["memory_peaks"][0] < 1e9
    texts = [subprocess.check_output([TESON, "generate", run.folder, "--prompt", "The", "--tokens", "100"]) for run in runs]
    assert texts[0] == texts[1] and len(texts[0]) > 100, texts
    assert 1024 * resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss < 1e9


if __name__ == "__main__":
    main(the_planned_state_is_what_the_workers_save_to_the_byte, activations_are_those_that_the_compiler_plans, workers_send_as_much_as_was_planned,
         a_budget_is_kept_by_computing_more, a_run_that_needs_more_than_its_budget_is_refused_with_who_needs_what,
         a_long_context_costs_nothing_beyond_a_sequence)
