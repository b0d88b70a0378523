"""The examples of `teson launch` on the real SmolLM2: they learn, and a kill changes no bit."""

import json

import pytest
from harness import SOURCE
from launching import launch, sha_of
from preparing import need

pytestmark = pytest.mark.soak

need("trl")


def held_out_before_and_after(case, example, metric):
    try:
        need("huggingface_hub").hf_hub_download(
            "HuggingFaceTB/SmolLM2-135M-Instruct", "config.json"
        )
    except OSError as error:
        pytest.skip(f"SmolLM2 cannot be downloaded: {error}")
    script, online = SOURCE / "examples/launch" / example, {"HF_HUB_OFFLINE": "0"}
    alone = launch(case, "one", [script, "one-out"], env=online)
    kill = ["kill:replica=0,step=3"]
    killed = launch(case, "killed", [script, "killed-out"], replicas=2, inject=kill, env=online)
    assert sha_of(killed) == sha_of(alone), killed.text()
    adapters = [case.folder / f"{name}-out/adapter_model.safetensors" for name in ("one", "killed")]
    assert adapters[0].read_bytes() == adapters[1].read_bytes()
    lines = json.loads((case.folder / "killed-out/trainer_state.json").read_text())["log_history"]
    values = [line[metric] for line in lines if metric in line]
    print(f"    {metric}: {values}", flush=True)
    return values[0], values[-1]


def test_dpo_raises_the_preference_accuracy(case):
    before, after = held_out_before_and_after(case, "trl_dpo.py", "eval_rewards/accuracies")
    assert after >= max(before, 0.5) + 0.25


def test_grpo_raises_the_reward(case):
    before, after = held_out_before_and_after(case, "trl_grpo.py", "eval_reward")
    assert after >= before + 0.2
