"""The programs of docs/guides/replicated_actors.md do what that guide says."""

import re

import pytest
from actor_programs import finish, start
from harness import SOURCE
from preparing import need

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


@pytest.mark.slow
@pytest.mark.forks("torch")
def test_the_learner_prints_what_it_says(case):
    guide = (SOURCE / "docs/guides/replicated_actors.md").read_text()
    (recipe,) = re.findall(r"^```python\n(.*?)^```$", guide, re.M | re.S)
    (expected,) = re.findall(r"^ *print\(.*\)  # (.*)$", recipe, re.M)
    program = case.folder / "recipe.py"
    program.write_text(recipe)
    text = finish(case, start(case, program))
    assert expected in text.splitlines(), text


@pytest.mark.soak
@pytest.mark.forks("transformers")
def test_grpo_with_lora_raises_the_held_out_reward_of_smollm2(case):
    try:
        need("huggingface_hub").hf_hub_download(MODEL, "model.safetensors")
    except OSError as error:
        pytest.skip(f"{MODEL} cannot be downloaded: {error}")
    run = start(case, SOURCE / "examples/python/grpo_smollm2.py", env={"OMP_NUM_THREADS": "1"})
    text = finish(case, run, seconds=600)
    print(text)
    rewards = [float(each) for each in re.findall(r"held-out reward (\d\.\d+)", text)]
    # Repeating either number of the prompt would get 0.5.
    assert len(rewards) == 3 and rewards[0] < 0.25 and rewards[-1] > 0.6, text
