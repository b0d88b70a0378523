"""Runs each command of the manual that needs only a clone, and checks the options of all others."""

import functools
import re
import shlex
import subprocess
from typing import NamedTuple

import pytest
from harness import SOURCE, TESON
from interpreter import needs, needs_python, needs_transformers
from operating import enter_checkout, shell
from torchrunning import free_port

# Other tests run the commands of these pages, most of which build on each other.
TUTORIALS = {
    "checkpoints",
    "configuration",
    "fine_tuning",
    "install",
    "memory",
    "own_model",
    "quickstart",
    "replay",
    "replicated_actors",
    "running",
    "sizing",
    "torchft",
    "torchrun_frameworks",
    "torchrun_resume",
}
USES_THE_CLONE = re.compile(r"(teson|python) (.*(configs|examples)/|simulate )")
# These need a cluster, a bucket or the user's own script.
NEEDS_MORE = re.compile(r"--on |--spares |s3://| train\.py")
# These belong together, and have a test of their own.
USES_OWN_LIGHTHOUSE = re.compile(r"TESON_JOB_SECRET=|--job-bind |cluster\.lighthouse=")
# An indented command with its continuation lines.
COMMAND = re.compile(r"^    (?:\$ )?((?:.*\\\n)*.*)", re.MULTILINE)
# From the script's name on, the words are the script's own.
SCRIPT = re.compile(r"-m|\S+\.(py|sh)|python|tune|axolotl|llamafactory-cli")


class Recipe(NamedTuple):
    page: str
    command: str


def recipes():
    for page in sorted((SOURCE / "docs").rglob("*.md")):
        prose = re.sub(r"(?ms)^```.*?^```$", "", page.read_text(encoding="utf-8"))
        for command in COMMAND.findall(prose):
            yield Recipe(page.stem, " ".join(command.replace("\\\n", "").split()))


def blocks_of(page, language):
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```$", page.read_text(encoding="utf-8"))


def is_runnable(recipe):
    if recipe.page in TUTORIALS or NEEDS_MORE.search(recipe.command):
        return False
    if USES_OWN_LIGHTHOUSE.search(recipe.command):
        return False
    return bool(USES_THE_CLONE.match(recipe.command))


RUNNABLE = [recipe for recipe in recipes() if is_runnable(recipe)]


@functools.cache
def output_of(*words):
    return subprocess.check_output([TESON, *words], text=True)


def unknown_words(subcommand, *words):
    """Yields the options, and the keys of --set, that `teson` does not have."""
    options = re.findall(r"--[\w-]+", output_of(subcommand, "--help"))
    for previous, word in zip(("", *words), words):
        if SCRIPT.fullmatch(word) and previous != "--on-event":
            return
        name = word.partition("=")[0]
        if name.startswith("--") and name not in options and previous != "--container":
            yield name
        if previous == "--set" and f"| `{name}` |" not in output_of("config", "--markdown"):
            yield name


def test_each_command_has_only_options_and_keys_that_exist():
    checked = 0
    faults = []
    for page, command in recipes():
        # Accelerate's and DeepSpeed's launchers define their own options.
        found = re.search(r"(?:^| )teson (?!accelerate|deepspeed)(\w+(?: .*)?)$", command)
        if found:
            checked += 1
            words = shlex.split(found[1], comments=True)
            faults += [f"{page}: {word} in: {command}" for word in unknown_words(*words)]
    assert checked > 100 and not faults, "\n".join(faults)


def test_a_wrong_option_or_key_would_be_found():
    words = "job.toml --steps 2 --step=2 --set cluster.shards=2 --set train.shards=2".split()
    assert list(unknown_words("train", *words)) == ["--step", "train.shards"]


def test_each_piece_of_toml_is_a_valid_configuration(tmp_path):
    pieces = [
        (page.stem, piece)
        for page in SOURCE.glob("docs/guides/*.md")
        for piece in blocks_of(page, "toml")
    ]
    assert pieces
    for page, piece in pieces:
        (tmp_path / f"{page}.toml").write_text(piece)
        base_model = ["--set", "train.init_from=base"] if page == "fine_tuning" else []
        assert "[cluster]" in output_of("config", tmp_path / f"{page}.toml", *base_model)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("page", "phrase", "script"),
    [
        ("guides/converting.md", "carried =", "hidden_state"),
        ("guides/converting.md", "rollout =", "rollouts"),
        ("reference/launch.md", "progress =", "generator"),
    ],
    ids=["hidden_state", "rollouts", "generator"],
)
def test_a_fragment_of_a_launched_loop_passes_the_check(case, page, phrase, script):
    needs("torchdata")
    (fragment,) = (each for each in blocks_of(SOURCE / "docs" / page, "text") if phrase in each)
    frame = (SOURCE / f"tests/commands/fragments/{script}.txt").read_text()
    (case.folder / "train.py").write_text(frame.replace("FRAGMENT\n", fragment))
    printed = shell(case, "teson launch --check --replicas 2 train.py")
    assert "check passed" in printed and "would lose" not in printed, printed


@pytest.mark.soak
@pytest.mark.parametrize("recipe", RUNNABLE, ids=lambda recipe: recipe.page)
def test_a_command_that_needs_only_a_clone_succeeds(case, recipe):
    needs_python()
    if "configs/qwen3" in recipe.command:
        needs_transformers()
    enter_checkout(case)
    assert shell(case, recipe.command)


@pytest.mark.soak
def test_a_job_trains_with_a_standalone_lighthouse(case):
    enter_checkout(case)
    lines = [command for _, command in recipes() if USES_OWN_LIGHTHOUSE.search(command)]
    secret, lighthouse, train = lines
    # The tests' machine may be busy, so both sides get a longer heartbeat.
    lighthouse = lighthouse.replace(" &", " --heartbeat-ms 1000 &")
    train += " --set cluster.heartbeat_ms=1000"
    script = "\n".join([secret, lighthouse, "trap 'kill $!; wait' EXIT", train])
    printed = shell(case, script.replace(":4000", f":{free_port()}"))
    assert "step 100: validation loss" in printed and (case.folder / "own.record").exists(), printed
