"""Fine-tuning frameworks, trackers and other trainers, each in an environment with its own pins.

The environments take 15 GB under build/environments, and are kept.
"""

import base64
import http.server
import json
import os
import pathlib
import re
import subprocess
import threading

import pytest
from baselines import locked
from harness import SOURCE
from interpreter import PACKAGE, PYTHON
from launching import (
    ENVIRONMENT,
    SCRIPTS,
    STATE_WARNING,
    assert_close,
    launch,
    plain,
    sha_of,
    start,
)
from sweeps import sample

pytestmark = pytest.mark.soak

PINS = {
    "llamafactory": "llamafactory==0.9.5 torch==2.8.0 torchvision==0.23.0 torchaudio==2.8.0",
    "swift": "ms-swift==4.6.0 torch==2.13.0",
    "axolotl": "axolotl==0.21.0 torch==2.13.0",
    "newest": "transformers==5.27.1 trl==1.21.1 peft==0.22.0 sentence-transformers==6.3.0 "
    "torch==2.16.0 mlflow-skinny wandb tensorboard pillow",
}
OFFLINE = ENVIRONMENT | {
    **{"AXOLOTL_DO_NOT_TRACK": "1", "GRADIO_ANALYTICS_ENABLED": "False", "USE_HF": "1"},
    **{"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "DO_NOT_TRACK": "true"},
    **{"MLFLOW_DISABLE_TELEMETRY": "true", "AWS_EC2_METADATA_DISABLED": "true"},
    **{"NO_GCE_CHECK": "true", "HF_DATASETS_CACHE": "cache", "MODELSCOPE_CACHE": "cache"},
    "PYTHONDONTWRITEBYTECODE": "",  # pip compiles nothing, since most modules are never imported.
}
KILLED = {"replicas": 2, "inject": ["kill:replica=0,step=3"]}


def older_python():
    """The releases of torch that the frameworks pin have no wheel for the newest Python."""
    if not (installed := SOURCE / "build/older_python/bin/python").exists():
        pytest.skip("it needs Python 3.12; with micromamba, `make soak` installs that")
    return installed


def environment(name):
    """Returns the folder of its programs. The first test that needs it installs it."""
    folder = SOURCE / "build/environments" / name
    folder.parent.mkdir(exist_ok=True)
    with locked(folder):
        if not (folder / "pins").exists() or (folder / "pins").read_text() != PINS[name]:
            python = PYTHON if name == "newest" else older_python()
            subprocess.check_call([python, "-m", "venv", "--clear", folder])
            install = [folder / "bin/pip", "install", "-q", "--no-compile"]
            subprocess.check_call([*install, *PINS[name].split()])
            (folder / "pins").write_text(PINS[name])
    return folder / "bin"


def run_in(case, name, command, env=None):
    programs = environment(name)
    paths = {"PATH": f"{programs}:{os.environ['PATH']}", "PYTHONPATH": str(PACKAGE)}
    variables = os.environ | OFFLINE | paths | (env or {})
    done = subprocess.run(
        command, cwd=case.folder, env=variables, capture_output=True, text=True, timeout=3000
    )
    assert done.returncode == 0, (done.stdout + done.stderr)[-6000:]
    return done.stdout


def launch_in(case, name, run_name, command, env=None, **arguments):
    """The survivor of a kill waits for the replacement, which could otherwise miss the end."""
    sets = [f"model.python={environment(name)}/python"]
    sets.append(f"cluster.min_replicas={arguments.get('replicas', 1)}")
    run = start(case, run_name, command, sets=sets, env=OFFLINE | (env or {}), **arguments)
    assert run.wait(1500).status == 0, run.text()[-6000:]
    return run


def outputs(folder):
    """Returns the logged lines, and the names of the files."""
    (state,) = folder.rglob("checkpoint-6/trainer_state.json")
    root = state.parent.parent
    assert root == folder or list(folder.iterdir()) == [root]
    measured = ("time", "speed", "memory", "per_sec")
    lines = [
        {key: value for key, value in line.items() if not any(word in key for word in measured)}
        for line in json.loads(state.read_text())["log_history"]
    ]
    return lines, {
        str(each.relative_to(root)) for each in root.rglob("*") if "tfev" not in each.name
    }


def check_framework(case, name, command, config):
    def job(run_name):
        (case.folder / "job.yaml").write_text(f"{config}\noutput_dir: {run_name}-out\n")
        return [*command, "job.yaml"]

    plain(case, [SCRIPTS / "chat_model.py"])
    run_in(case, name, job("plain"))
    lines, files = outputs(case.folder / "plain-out")
    hashes = set()
    for layout, arguments in {
        "one": {},
        "killed": KILLED,
        "shards": {"options": ["--shards=2"]},
    }.items():
        run = launch_in(case, name, layout, job(layout), **arguments)
        found = outputs(case.folder / f"{layout}-out")
        assert_close(found[0], lines, 1e-4)
        differing = {pathlib.Path(each).name for each in found[1] ^ files}
        if (name, layout) == ("swift", "killed"):  # a limit that the manual states
            differing = {each for each in differing if not each.endswith(".png")}
        assert not differing
        assert ("is back at step" in run.text()) == (layout == "killed"), run.text()
        assert not STATE_WARNING.search(run.text()), run.text()
        hashes.add(sha_of(run))
    assert len(hashes) == 1


COMMON = """
max_steps: 6
save_steps: 3
logging_steps: 2
learning_rate: 1.0e-3
gradient_accumulation_steps: 2
lora_dropout: 0.0
bf16: false
"""
LLAMAFACTORY = f"""{COMMON}
model_name_or_path: model
do_train: true
finetuning_type: lora
lora_target: all
template: qwen
dataset_dir: .
per_device_train_batch_size: 1
lr_scheduler_type: cosine
overwrite_cache: true
overwrite_output_dir: true
plot_loss: true
report_to: none
"""
SWIFT = f"""{COMMON}
model: model
model_type: qwen2
template: qwen
check_model: false
tuner_type: lora
torch_dtype: float32
fp16: false
use_cpu: true
"""
AXOLOTL = f"""{COMMON}
base_model: model
adapter: lora
lora_r: 4
lora_alpha: 8
lora_target_linear: true
lora_mlp_kernel: false
lora_qkv_kernel: false
lora_o_kernel: false
sequence_len: 128
micro_batch_size: 1
optimizer: adamw_torch
dataset_num_proc: 1
seed: 1
"""


STAGES = sample(["sft", "dpo"], 1)


@pytest.mark.parametrize("stage", STAGES)
def test_llamafactory(case, stage):
    dataset = {"sft": "answers", "dpo": "pairs"}[stage]
    config = LLAMAFACTORY + f"stage: {stage}\ndataset: {dataset}"
    check_framework(case, "llamafactory", ["llamafactory-cli", "train"], config)


@pytest.mark.parametrize("stage", STAGES)
def test_swift(case, stage):
    command, config = {
        "sft": ("sft", "dataset: answers.jsonl"),
        "dpo": ("rlhf", "rlhf_type: dpo\ndataset: rejected.jsonl"),
    }[stage]
    check_framework(case, "swift", ["swift", command], SWIFT + config)


@pytest.mark.parametrize("stage", STAGES)
def test_axolotl(case, stage):
    config = {
        "sft": "datasets: [{path: chats.jsonl, type: chat_template}]",
        "dpo": "rl: dpo\ndatasets: [{path: pairs.jsonl, type: chatml.prompt_pairs, split: train}]",
    }[stage]
    check_framework(case, "axolotl", ["axolotl", "train"], AXOLOTL + config)


def test_the_table_of_trainers_is_true(case):
    plain(case, [SCRIPTS / "chat_model.py"])
    quiet = {"WANDB_MODE": "disabled"}  # transformers announces the offline mode on stdout.
    table = run_in(case, "newest", ["python", SCRIPTS / "trainer_table.py"], quiet)
    stated = (SOURCE / "tests/launch/trainers.md").read_text()
    assert "FAILS" not in table and table in stated, table


def test_on_policy_trainers_keep_their_bits_on_two_replicas(case):
    plain(case, [SCRIPTS / "chat_model.py"])
    names = ("gkd.GKD", "gold.GOLD", "iw_opd.IWOPD", "sdpo.SDPO", "sdft.SDFT")
    command = [
        SCRIPTS / "trainer_zoo.py",
        "model",
        *(f"trl.experimental.{n}Trainer" for n in names),
    ]
    alone, killed = (
        re.findall("RESULT .*", launch_in(case, "newest", name, command, **layout).text())
        for name, layout in (("one", {}), ("killed", KILLED))
    )
    assert len(alone) == len(names) and killed == alone


class Hub(http.server.BaseHTTPRequestHandler):
    """The Hub's calls for creating a repository and committing small files."""

    def do_GET(self):
        self.answer(404, {"error": "Entry not found"})

    do_HEAD = do_GET

    def do_POST(self):
        body, home = (
            self.rfile.read(int(self.headers["Content-Length"])),
            f"http://{self.headers['Host']}",
        )
        if self.path.endswith("/create"):
            self.answer(200, {"url": f"{home}/me/{json.loads(body)['name']}"})
        elif "/preupload/" in self.path:
            mode = {"uploadMode": "regular", "shouldIgnore": False}
            self.answer(200, {"files": [each | mode for each in json.loads(body)["files"]]})
        elif "/commit/" in self.path:
            files = [json.loads(line)["value"] for line in body.splitlines()[1:]]
            name = self.path.split("/")[4]
            self.server.commits.append(
                (name, {f["path"]: base64.b64decode(f["content"]) for f in files})
            )
            self.answer(
                200, {"commitUrl": f"{home}/me/{name}/commit/{'0' * 40}", "commitOid": "0" * 40}
            )
        else:
            self.answer(200, {})

    def answer(self, status, value):
        self.send_response(status)
        if status == 404:
            self.send_header("X-Error-Code", "EntryNotFound")
        self.end_headers()
        self.wfile.write(json.dumps(value).encode() * (self.command != "HEAD"))


def test_trackers_and_the_hub_get_everything_once(case):
    plain(case, [SCRIPTS / "chat_model.py"])
    hub = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
    hub.commits = []
    threading.Thread(target=hub.serve_forever, daemon=True).start()
    env = {"HF_ENDPOINT": f"http://127.0.0.1:{hub.server_port}", "HF_HUB_OFFLINE": "0"}
    env["HF_HUB_ETAG_TIMEOUT"] = "10"  # The user's own value is meant for the real Hub.
    env |= {"HF_TOKEN": "test", "HF_HOME": str(case.folder / "home"), "HF_HUB_DISABLE_XET": "1"}
    env |= {
        "MLFLOW_TRACKING_URI": (case.folder / "mlruns").as_uri(),
        "MLFLOW_ALLOW_FILE_STORE": "1",
    }
    (case.folder / "die-upload").touch()
    launch_in(case, "newest", "run", [SCRIPTS / "tracked.py"], env=env, **KILLED)
    hub.shutdown()
    weights = [(case.folder / name / "model.safetensors").read_bytes() for name in ("out", "model")]
    pushed = [(name, files["model.safetensors"]) for name, files in hub.commits]
    assert pushed == list(zip(("out", "chat"), weights)) and not list(case.folder.glob("die-*"))
    found = json.loads(run_in(case, "newest", ["python", SCRIPTS / "read_trackers.py"], env))
    expected = {"runs": 1, "steps": list(range(1, 9))}
    assert found == dict.fromkeys(("mlflow", "tensorboard", "wandb"), expected) | {
        "final": [1, 1]
    }, found


def test_settings_for_torchrun_are_translated_or_named(case):
    plain(case, [SCRIPTS / "settings_checks.py"])


def test_zero_and_fsdp_train_as_shards_under_a_command_that_starts_torchrun(case):
    (case.folder / "start.py").write_text(
        "import subprocess\nsubprocess.run('torchrun --nnodes 1 a.py'.split(), check=True)\n"
    )
    (case.folder / "a.py").write_text(
        "import torch, tiny_trainer\n"
        "for each in {'fsdp': 'full_shard'}, {'deepspeed': {'zero_optimization': {'stage': 3}}}:\n"
        "    trainer = tiny_trainer.make(**each, bf16=True, save_strategy='no')\n"
        "    trainer.model.bfloat16().gather_across_devices = True\n"
        "    print('RESULT', trainer.train().training_loss, trainer.model[0].weight.dtype)\n"
    )
    env = {"PYTHONPATH": str(SCRIPTS)}
    refused = launch(case, "refused", ["start.py"], options=["--shards=2"], env=env, status=2)
    assert "only the negatives" in refused.text(), refused.text()
    options = ["--shards=2", "--accept-changes"]
    text = launch(case, "run", ["start.py"], options=options, env=env).text()
    first, second = re.findall("RESULT .*", text)
    assert first == second and first.endswith("float32"), text
    for words in ("Trainer's fsdp", "ZeRO-3", "only the negatives"):
        assert words in text, text


def test_a_successor_has_what_guarded_blocks_have_prepared(case):
    sets = ["cluster.min_replicas=2"]
    sha_of(launch(case, "run", [SCRIPTS / "guarded_loop.py"], sets=sets, **KILLED))
    assert (case.folder / "logs/steps").read_text().split() == list("012345")
    assert len(list(case.folder.glob("saved/*/model.pt"))) == 1


@pytest.mark.forks("transformers")
def test_a_resumed_run_keeps_its_batch_and_its_folder(case):
    launch(case, "run", [SCRIPTS / "guarded.py"], replicas=2, options=["--steps=5"])
    assert (case.folder / "diary.txt").read_text().split() == ["step", *"12345"]
    launch(case, "run", [SCRIPTS / "guarded.py"])
    assert (case.folder / "diary.txt").read_text().split() == ["step", *"12345678"]
    (state,) = case.folder.glob("out/*/checkpoint-*/trainer_state.json")
    assert abs(json.loads(state.read_text())["epoch"] - 8 * 8 / 96) < 1e-9
