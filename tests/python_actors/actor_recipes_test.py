"""Each program in the guide to Python actors prints what its comment says."""

import re

import pytest
from actor_programs import finish, start
from harness import SOURCE

pytestmark = pytest.mark.slow

GUIDE = (SOURCE / "docs/guides/python_actors.md").read_text()
RECIPES = re.findall(r"^```python\n(.*?)^```$", GUIDE, re.M | re.S)


@pytest.mark.parametrize("recipe", RECIPES, ids=range(len(RECIPES)))
def test_a_recipe_prints_what_it_says(case, recipe):
    if "import torch" in recipe:
        pytest.importorskip("torch")
    (expected,) = re.findall(r"^ *print\(.*\)  # (.*)$", recipe, re.M)
    program = case.folder / "recipe.py"
    program.write_text(recipe)
    text = finish(case, start(case, program, env={"GLOO_SOCKET_IFNAME": "lo"}), seconds=300)
    assert expected in text.splitlines(), text
