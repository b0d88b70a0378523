"""Scaling and draining with a Python model, and under SLURM."""

import os
import subprocess

from harness import ENDLESS, TESON, main
from python_test import PACKAGE, PYTHON, model, needs_python
from scaling_test import SETS, hosts_of, scale, stop_undisturbed, teson, wait_step_of
from slurm import Slurm


def a_python_model_is_scaled_from_python(case):
    needs_python()
    sets = [*model("Net"), *SETS, *ENDLESS]
    run = case.start(sets=sets, env={"PYTHONPATH": str(PACKAGE)})
    run.wait_step(2)
    script = f"""
import teson
assert teson.scale({str(run.folder)!r}, 2)["training"] == 2
try:
    teson.drain({str(run.folder)!r}, "nowhere")
except ValueError as error:
    print(error)
"""
    done = subprocess.run(
        [PYTHON, "-c", script],
        env={**os.environ, "PYTHONPATH": str(PACKAGE)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "runs on one host" in done.stdout, done
    wait_step_of(run, 2)
    scale(run, 1)
    stop_undisturbed(run)
    case.assert_same_bits(run, sets)


def slurm_starts_a_job_on_the_free_nodes_and_cannot_add_any(case):
    with Slurm(3, case.folder) as slurm:
        slurm.run(
            "sbatch", "--exclusive", "--nodelist=n3", "--output=/dev/null", "--wrap=sleep 999"
        )
        run = case.start(
            sets=[*SETS, *ENDLESS, "cluster.replicas=3", "cluster.heartbeat_ms=300"],
            arguments=["--nodes=3", "--min-nodes=2"],
            prefix=slurm.prefix,
            env=slurm.environment(),
        )
        wait_step_of(run, 2)
        assert "SLURM cannot add nodes" in teson("scale", run.folder, "--replicas", 4, status=2)
        job = (run.folder / "slurm.job").read_text()
        on_first_node = ["srun", f"--jobid={job}", "--overlap", "--nodes=1", "--ntasks=1"]
        slurm.run(*on_first_node, str(TESON.resolve()), "drain", str(run.folder), "n2")
        wait_step_of(run, 1)
        assert hosts_of(run) == ["n1"]
        kinds = [line["kind"] for line in run.lines("events.jsonl")]
        assert kinds.count("started") == 1 and "failure" not in kinds, run.text()


if __name__ == "__main__":
    main(
        a_python_model_is_scaled_from_python,
        slurm_starts_a_job_on_the_free_nodes_and_cannot_add_any,
    )
