"""Runs the commands and scripts of the tutorials, as they are written there."""

import json
import math
import os
import re

import pytest
from harness import SOURCE
from interpreter import needs, needs_python, needs_transformers
from operating import enter_checkout, shell

BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$|^    (\S[^\n]*)$", re.MULTILINE | re.DOTALL)
# Installation has tests of its own; here the programs are built already.
BUILDING = ("pip install", "python3 -m venv", "make ", "cmake ", "tools/setup", "export PATH")
# This stands for a run of the reader's own script.
OWN_RUN = "runs/sft"


def follow(case, page, section=None):
    """Returns all that was printed."""
    printed, text = "", (SOURCE / page).read_text()
    if section:
        text = text.split(f"\n## {section}\n")[1].split("\n## ")[0]
    for language, code, command in BLOCK.findall(text):
        if language == "toml":
            (case.folder / "my.toml").write_text(code)
        elif language == "python":
            printed += shell(case, "python -", code)
        elif command and not command.startswith(BUILDING) and OWN_RUN not in command:
            printed += shell(case, command)
    return printed


def summary(case, name):
    return json.loads((case.folder / "runs" / name / "summary.json").read_text())


@pytest.mark.soak
def test_the_readme_works_outside_a_checkout(case):
    (case.folder / "examples").symlink_to(SOURCE / "examples")
    recipe = shell(case, f"make --dry-run -C '{SOURCE}' demo")
    printed = shell(case, re.search(r"teson launch .*own_loop\.py", recipe, re.DOTALL)[0])
    printed += follow(case, "docs/quickstart.md", "The built-in trainer")
    assert "TFLOP/s" in printed and printed.count("step 1000: loss 0.00") == 1, printed
    assert len(summary(case, "own_loop")["failures"]) == 1
    assert summary(case, "job")["loss_last"] < summary(case, "job")["unigram_entropy"]
    assert 'interval = "auto"' in (case.folder / "runs/job/config.toml").read_text()
    assert "exists already" in shell(case, "teson init", status=2)


def test_a_trial_of_two_steps_reports_its_mfu(case):
    # On one core, the job has two workers and 1,024 tokens a step on any machine.
    shell(case, f"taskset -c {min(os.sched_getaffinity(0))} teson init")
    figures = "--set train.flops_per_token=4e6 --set train.peak_tflops=0.5"
    assert "MFU" in shell(case, f"teson train job.toml --steps 2 {figures}")
    step = json.loads((case.folder / "runs/job/metrics.jsonl").read_text().splitlines()[1])
    assert math.isclose(step["learning_rate"], 3e-3 * 2 / 20)
    assert math.isclose(step["mfu"], 1024 / step["seconds"] * 4e6 / (2 * 0.5e12))


@pytest.mark.soak
def test_the_pages_on_running_work(case):
    enter_checkout(case)
    for name in "ab":
        shell(case, f"teson train configs/tiny.toml --steps 1 --run-dir runs/{name}")
    assert "profile.txt" in follow(case, "docs/guides/running.md")
    assert "resumed from step 75" in follow(case, "docs/guides/checkpoints.md")
    follow(case, "docs/reference/configuration.md")
    assert "peak per worker" in follow(case, "docs/guides/memory.md")


@pytest.mark.soak
def test_the_tutorial_on_spikes_works(case):
    enter_checkout(case)
    printed, page = (
        follow(case, "docs/guides/replay.md"),
        (SOURCE / "docs/guides/replay.md").read_text(),
    )
    assert re.search(r"highest loss\n.*\n.*ships.jsonl' line 4303: ", printed), printed
    advice = re.search(r"stop the run and give:\n  (.*)", printed)[1]
    assert f"\n    {advice}\n" in page and "differ at step 58.\n  samples" in printed, printed
    assert "ships --step 58" in (case.folder / "runs/spiked/report.html").read_text()
    spiked, skipped = (
        json.loads((case.folder / run / "metrics.jsonl").read_text().splitlines()[57])["loss"]
        for run in ("runs/spiked", "runs/ships")
    )
    assert skipped < 1 < 1.2 < spiked, (skipped, spiked)


@pytest.mark.soak
def test_the_tutorial_on_own_models_works(case):
    needs_python()
    enter_checkout(case)
    assert "route:  hooks" in follow(case, "docs/guides/own_model.md")
    assert summary(case, "mine")["failures_total"] == 1
    assert summary(case, "cpp")["status"] == "completed"


@pytest.mark.soak
def test_the_tutorial_on_fine_tuning_works(case):
    """With a tiny model in a folder that has the name of the real one."""
    needs_transformers()
    enter_checkout(case)
    model = "HuggingFaceTB/SmolLM2-135M-Instruct"
    shell(case, "teson train configs/tiny.toml --steps 2 --set model.context=512")
    shell(case, f"mkdir HuggingFaceTB && teson export runs/tiny {model}")
    assert "generated_text" in follow(case, "docs/guides/fine_tuning.md")
    assert summary(case, "trial")["steps"] == 2
    assert (case.folder / "my-adapter/adapter_config.json").exists()


@pytest.mark.soak
def test_the_demo_resumes_a_ddp_script_each_time_it_is_run(case):
    needs_python()
    enter_checkout(case)
    recipe = shell(case, f"make --dry-run -C '{SOURCE}' demo")
    for _ in range(2):
        printed = shell(case, " && ".join(re.findall(r"rm -f .*|teson torchrun --.*", recipe)))
        assert "resumed from step 20 (weights and optimizer state match" in printed, printed


@pytest.mark.soak
def test_the_quickstart_works(case):
    needs_transformers()
    enter_checkout(case)
    printed = follow(case, "docs/quickstart.md", "A DDP script")
    assert "resumed from step 20 (weights and optimizer state match" in printed, printed
    follow(case, "docs/quickstart.md", "A Trainer script")
    killed, undisturbed = summary(case, "hf_trainer"), summary(case, "undisturbed")
    assert (killed["failures_total"], killed["steps_lost"]) == (1, 0), killed
    assert killed["weights_sha256"] == undisturbed["weights_sha256"]


@pytest.mark.soak
def test_a_converted_loop_trains_as_the_original(case):
    needs_python()
    diff = (SOURCE / "docs/guides/converting.md").read_text().split("```diff\n")[1].split("```")[0]
    original, converted = (
        "\n".join(line[1:] for line in diff.splitlines() if not line.startswith(other))
        for other in "+-"
    )
    (case.folder / "train.py").write_text(converted)
    printed = follow(case, "docs/guides/converting.md")
    assert summary(case, "train")["failures_total"] == 1 and (case.folder / "model.pt").exists()
    found, expected = (
        float(re.findall(r"epoch 2: loss (\S+)", output)[-1])
        for output in (printed, shell(case, "python -", original))
    )
    assert math.isclose(found, expected, abs_tol=2e-4), (found, expected)


def assert_output_is_shown(page, number, printed):
    """The lines of one of the page's consoles were printed, but for numbers, hosts and paths."""

    def plain(text):
        return re.sub(r"\d+(\.\d+)?|(?<!\w)'[^']*'", "_", text)

    for line in re.findall(r"(?ms)^```text\n(.*?)^```$", page)[number].splitlines():
        assert plain(line.removesuffix("…")) in plain(printed), f"{line}\n{printed}"


def torchrun_guide(case, name):
    """Returns the page, and its commands that run an example."""
    needs_python()
    (case.folder / "examples").symlink_to(SOURCE / "examples")
    page = (SOURCE / f"docs/guides/{name}.md").read_text()
    return page, re.findall(r"(?m)^    (teson torchrun .*examples/.*)", page)


def test_the_guide_on_resuming_shows_the_examples_functions():
    page = (SOURCE / "docs/guides/torchrun_resume.md").read_text()
    functions, _loop, _condition = re.findall(r"(?ms)^```python\n(.*?)^```$", page)
    assert functions in (SOURCE / "examples/torchrun/resumable.py").read_text()


@pytest.mark.soak
def test_the_guide_on_resuming_works(case):
    page, (plain, with_resume, _with_check) = torchrun_guide(case, "torchrun_resume")
    assert_output_is_shown(page, 0, shell(case, plain, status=1))
    assert_output_is_shown(page, 1, shell(case, with_resume))


@pytest.mark.soak
def test_the_guide_on_testing_a_restart_works(case):
    page, (*_, command) = torchrun_guide(case, "torchrun_resume")
    assert_output_is_shown(page, 2, shell(case, command))
    example = "examples/torchrun/resumable.py"
    shell(case, f"rm -r out && grep -v scheduler.load_state_dict {example} >train.py")
    assert_output_is_shown(page, 3, shell(case, command.replace(example, "train.py"), status=1))


TRAINS_ON_A_DATA_SET = """
import itertools
from torch.utils.data import DataLoader, DistributedSampler

dataset, total_steps = torch.arange(96 * 16).reshape(96, 16).cos(), 30

def train_on(batch):
    model(batch).square().mean().backward()
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()
"""


@pytest.mark.soak
def test_the_guides_loop_resumes_within_an_epoch(case):
    """An epoch has 12 steps, so the checkpoint of step 20 lies within the second."""
    page, (*_, command) = torchrun_guide(case, "torchrun_resume")
    _functions, loop, _condition = re.findall(r"(?ms)^```python\n(.*?)^```$", page)
    example = "examples/torchrun/resumable.py"
    opening = (SOURCE / example).read_text().split("done = load")[0]
    (case.folder / "train.py").write_text(opening + TRAINS_ON_A_DATA_SET + loop)
    printed = shell(case, command.replace(example, "train.py"))
    assert "resumed from step 20" in printed and "check passed" in printed, printed


@pytest.mark.soak
def test_the_recipe_for_accelerate_works(case):
    needs("accelerate")
    _page, (command,) = torchrun_guide(case, "torchrun_frameworks")
    printed = shell(case, command)
    assert "resumed from step 20" in printed and "check passed" in printed, printed
    assert sorted(os.listdir(case.folder / "out")) == ["step_40", "step_60"]


def test_the_table_of_spares_is_what_its_command_prints(case):
    page = (SOURCE / "docs/guides/sizing.md").read_text().split("\n## Replicas\n")[0]
    (command,) = re.findall(r"(?m)^    (teson simulate .*)", page)
    rows = re.findall(r"(?m)^\| (\d+) \|(.*)", page)
    assert len(rows) == 2
    for nodes, cells in rows:
        for spares, useful in enumerate(re.findall(r"[\d.]+ %", cells)):
            varied = command.replace("--hosts 16", f"--hosts {nodes}")
            assert useful in shell(case, varied.replace("spares=1", f"spares={spares}"))
