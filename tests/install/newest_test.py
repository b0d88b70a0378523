"""The wheel works with the newest releases of other libraries. `make test-newest` runs this file.

Nothing is pinned, so a failure may come from another project's release. The test's output then
lists the releases.
"""

import json
import math
import re
import shlex
import shutil
import sys

import newest
import pytest
import s3
from harness import SOURCE
from newest import User
from torchrunning import LIBRARIES, MATCHES, TWO, weights
from user import loss_at
from wheels import built_wheel

pytestmark = pytest.mark.soak

EXAMPLES = SOURCE / "examples"
SCRIPTS = SOURCE / "tests/install/scripts"
CHAT_MODEL = SOURCE / "tests/launch/scripts/chat_model.py"
TRAINERS = ("trl", "peft", "torchdata", "tensorboard")
TORCHRUN = ["python", "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
WAITING = "--set=cluster.min_replicas=2"
ALONE = "--set=cluster.replicas=1"
HAS_TORCHFT = sys.version_info < (3, 14)


def summary(user, name):
    return json.loads((user.folder / name / "summary.json").read_text())


def keeps_its_weights(user, command, words, killed_step, shards=1):
    """A job that loses a worker ends with the weights of an undisturbed one."""
    kill = f"--inject=kill:replica=0,step={killed_step}"
    replicas = "--replicas=" if command == "launch" else "--set=cluster.replicas="
    sharding = [f"--shards={shards}"] if shards > 1 else []
    said = user.job(command, "killed", f"{replicas}2", *sharding, WAITING, kill, *words)
    assert "replica 0 failed" in said and summary(user, "killed")["steps_lost"] == 0, said
    shutil.rmtree(user.folder / "out", ignore_errors=True)
    user.job(command, "calm", f"{replicas}1", *words)
    assert summary(user, "killed")["weights_sha256"] == summary(user, "calm")["weights_sha256"]
    return said


def test_each_install_command_of_the_manual(case):
    """A command that would compile Tesón only resolves its packages. git_test.py compiles."""
    commands = newest.manual_commands()
    assert commands
    for command in commands:
        wanted = [word for word in shlex.split(command)[2:] if not word.startswith("-")]
        if "wheel" in wanted[0]:
            environments = {"": newest.for_scripts, "train": newest.for_train}
            environments["train,hf"] = newest.for_fine_tuning
            extras = "".join(re.findall(r"\[(.*)\]", wanted[0]))
            User(case, environments[extras]()).run("teson", "--version")
        elif wanted[0].endswith(".whl"):
            newest.for_scripts().shell(command.replace(wanted[0], str(built_wheel())))
        elif wanted[0].startswith("."):
            builder = newest.Environment(
                "builder", "pip install scikit-build-core", newest.for_train()
            )
            assert re.search("Would install.* teson-", builder.shell(f"{command} --dry-run -I"))
        elif HAS_TORCHFT or not wanted[0].startswith("torchft"):
            name = re.match(r"\w+", wanted[0])[0]
            environment = newest.Environment(name, command, newest.for_scripts())
            User(case, environment).run("python", "-c", f"import {name}")


@pytest.mark.parametrize(
    "libraries",
    [TRAINERS, ("lightning",), ("wandb", "mlflow", "trackio", "bitsandbytes")],
    ids=lambda names: names[0],
)
def test_every_declared_name_exists(case, libraries):
    said = User(case, newest.with_libraries(*libraries)).run(
        "python", SCRIPTS / "declared_names.py"
    )
    assert f"checked: {libraries[0]}" in said and "missing:" not in said, said


def test_torchrun_survives_a_kill(case):
    user = User(case, newest.for_scripts())
    ddp = [*TWO, EXAMPLES / "torchrun/ddp.py"]
    plain = user.run(*TORCHRUN, *ddp, "--checkpoint=plain.pt")
    said = user.job("torchrun", "run", *ddp, "--kill-at=25")
    assert f"resumed from step 20 ({MATCHES}" in said, said
    assert loss_at(60, said) == loss_at(60, plain), (said, plain)


def test_torchrun_knows_each_option_of_the_newest(case):
    """Tesón takes an option, or refuses it as one that it does not support."""
    user = User(case, newest.for_scripts())
    options = set(re.findall(r"(?<=[ \[])--[a-z-]+(?=[ \],])", user.run(*TORCHRUN[:3], "--help")))
    known = user.run("teson", "torchrun", "--help")
    known += (SOURCE / "docs/reference/torchrun.md").read_text().replace("*", "stdout")
    # The manual has one pattern for the two filters.
    unknown = {each for each in options if each.replace("stderr", "stdout") not in known}
    assert "--nnodes" in options and not unknown


def test_launch_survives_a_kill(case):
    user = User(case, newest.for_scripts())
    loop = EXAMPLES / "launch/own_loop.py"
    said = keeps_its_weights(user, "launch", ["--set=train.device=cpu", loop], 100)
    plain = user.run("python", loop)
    assert math.isclose(loss_at(1000, said), loss_at(1000, plain), rel_tol=0.01), (said, plain)


def test_train_survives_a_kill_and_resumes_from_a_bucket(case):
    user = User(case, newest.for_train())
    user.run("teson", "init")
    keeps_its_weights(user, "train", ["job.toml", "--steps=20"], 10)
    with s3.serve(case.folder) as store:
        words = ["job.toml", ALONE, f"--set=checkpoint.dir={s3.URL}"]
        user.job("train", "first", *words, "--steps=10", **store.environment)
        said = user.job("train", "second", *words, "--steps=20", **store.environment)
    assert "resumed from step 10 (s3://" in said, said


def test_run_survives_a_kill(case):
    said = User(case, newest.for_scripts()).run("teson", "run", SCRIPTS / "actors.py")
    assert "a proc has died" in said and "results [[0, 1, 2], [0, 2, 4]]" in said, said


@pytest.mark.parametrize("name", ["google-t5/t5-small", "FacebookAI/xlm-roberta-base"])
def test_prepare_gives_the_tokens_of_the_pinned_libraries(case, name):
    """A tokenizer from the Hub, a chat template and a Parquet file."""
    import pyarrow.parquet
    from preparing import job, teson, turns

    texts = (SOURCE / "README.md").read_text().split("\n\n")[:40]
    chats = [{"messages": turns(*texts[first : first + 4])} for first in range(0, 40, 4)]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(chats), case.folder / "chats.parquet")
    path = job(case, {"data.corpus": "chats.parquet", "data.tokenizer": name})
    words = ["prepare", path, "--show", 1000, "--json"]
    said = User(case, newest.for_scripts()).run("teson", *words)
    shutil.rmtree(case.folder / "runs", ignore_errors=True)
    expected = teson(case, *words).stdout.splitlines()
    assert expected and [line for line in said.splitlines() if line.startswith("{")] == expected


def test_train_fine_tunes_with_lora_and_exports(case):
    user = User(case, newest.for_fine_tuning())
    user.run("python", CHAT_MODEL)
    user.run("teson", "init", "job.toml", "--from=model", "--data=chats.jsonl")
    settings = [ALONE, "--set=lora.rank=2", "--set=batch.sequence_length=48"]
    user.job("train", "run", "job.toml", "--steps=2", *settings)
    user.run("teson", "export", "run", "export", "--merge")
    load = "from transformers import pipeline; print(pipeline('text-generation', 'export')('Hi'))"
    assert "generated_text" in user.run("python", "-c", load)


@pytest.mark.parametrize("kind, shards", [("sft", 1), ("dpo", 1), ("grpo", 2)])
def test_trl_survives_a_kill_under_launch(case, kind, shards):
    user = User(case, newest.with_libraries(*TRAINERS))
    user.run("python", CHAT_MODEL)
    words = [f"--lanes={2 * shards}", SCRIPTS / "trl_job.py", kind, "tensorboard"]
    keeps_its_weights(user, "launch", words, 4, shards)
    assert (case.folder / "out/adapter_model.safetensors").exists()


@pytest.mark.parametrize(
    "name, libraries",
    [
        ("fsdp", ()),
        ("trainer", TRAINERS),
        ("accelerate", TRAINERS),
        ("deepspeed", ("deepspeed", "transformers", "accelerate")),
        ("lightning", ("lightning",)),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_library_resumes_under_torchrun(case, name, libraries):
    user = User(case, newest.with_libraries(*libraries) if libraries else newest.for_scripts())
    options = ["--resume={out/step_*}"] if name in ("fsdp", "accelerate") else []
    variables = {"DS_ACCELERATOR": "cpu", "ZERO_STAGE": 2, "EPOCHS": 4}
    script = [*TWO, LIBRARIES, name]
    said = user.job("torchrun", "run", *options, *script, "out", FAULTS="kill:14", **variables)
    assert f"from step 10 ({MATCHES}" in said, said
    assert weights(said) == weights(user.run(*TORCHRUN, *script, "plain", **variables))


@pytest.mark.skipif(not HAS_TORCHFT, reason="torchft has no build for this Python")
def test_torchft_groups_survive_a_kill(case):
    user = User(case, newest.for_torchft())
    for order in ("die1", "last150"):
        (case.folder / order).touch()
    script = [SOURCE / "tests/torchrun/scripts/groups.py", "${replica_id}"]
    said = user.job("torchrun", "run", "--replicas=2", WAITING, *script)
    assert [failure["replica"] for failure in summary(user, "run")["failures"]] == [1], said
    first, second = weights(said)
    assert first == second
