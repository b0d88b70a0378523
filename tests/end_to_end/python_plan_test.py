# ctest: parallel
"""`teson plan` and the memory checks of `teson train`, for Python models."""

import json
import pathlib
import re

import on_device
from harness import TINY, main
from python_test import PYTHON, needs_python

MODELS = pathlib.Path(__file__).with_name("planned_models.py")
BLOCK = 2 * 512 * 1024 + 1024 + 512
PARAMETERS = 6 * BLOCK + 2 * 2048 * 512


def model(name, route="compiler"):
    needs_python()
    return [
        f"model.module={MODELS}:{name}",
        f"model.python={PYTHON}",
        f"train.route={route}",
        "train.steps=2",
        "train.evaluate_batches=0",
        "optimizer.warmup_steps=0",
        'cluster.buckets=["blocks.*"]',
    ]


def the_plan_has_the_peak_of_the_test_device(case):
    sets = model("mostly_frozen") + on_device.mesh(1, 2) + ["batch.sequences=8"]
    plan = on_device.plan(TINY, on_device.SETS + sets)
    assert (plan["parameters"], plan["frozen_parameters"]) == (PARAMETERS, PARAMETERS - BLOCK), plan
    assert plan["activations_from"] == "dry_run", plan
    peak = max(device["peak_bytes"] for device in on_device.train(case, sets).devices)
    print(f"planned {plan['device_peak_bytes']}, peak {peak}")
    assert abs(plan["device_peak_bytes"] / peak - 1) < 0.02


def a_job_too_large_for_its_gpus_is_refused_with_a_layout_that_trains(case):
    # The training state alone takes 134 MB unsharded.
    sets = model("Residual") + on_device.mesh(2, 1) + ["train.memory_budget=150e6"]
    refusal = on_device.train(case, sets, name="run", status=2).text()
    layout = re.findall(r"--set (\S+)", refusal)
    assert "does not fit train.memory_budget" in refusal and layout, refusal
    run = on_device.train(case, sets + layout, name="run")
    assert max(device["peak_bytes"] for device in run.devices) < 150e6


def a_tight_budget_on_cpus_enables_activation_checkpointing(case):
    sets = model("Residual") + ["cluster.replicas=1", "batch.lanes=1", "batch.sequences=32"]
    sets += ["checkpoint.interval=off"]
    plan = json.loads(on_device.teson("plan", TINY, "--json", sets=sets))
    assert (plan["recompute"], plan["activations_from"]) == ("selective", "dry_run"), plan
    run = case.train(sets=[*sets, f"train.memory_budget={plan['peak_bytes_per_rank'] - 1}"])
    assert 'recompute = "full"' in (run.folder / "config.toml").read_text(), run.text()
    print(f"planned {plan['peak_bytes_per_rank']}, with recompute {run.summary()['memory_peaks']}")


def hooks_have_estimated_activations(case):
    text = on_device.teson("plan", TINY, sets=model("mostly_frozen", "hooks"))
    assert f"{PARAMETERS:,} parameters ({BLOCK:,} trained)" in text, text
    assert "estimate, not from a dry run" in text, text


if __name__ == "__main__":
    main(
        the_plan_has_the_peak_of_the_test_device,
        a_job_too_large_for_its_gpus_is_refused_with_a_layout_that_trains,
        a_tight_budget_on_cpus_enables_activation_checkpointing,
        hooks_have_estimated_activations,
    )
