"""Follows the tutorials on scripts, which start too many Python processes for manual_test.py."""

import math
import re

from harness import SOURCE, Skip, main
from manual_test import enter_checkout, follow, shell, summary
from python_test import PYTHON, needs_python


def the_quickstart_works(case):
    needs_python()
    if not any(PYTHON.parents[1].glob("lib/*/site-packages/transformers")):
        raise Skip("transformers is not installed")
    enter_checkout(case)
    printed = follow(case, "docs/quickstart.md", "A DDP script")
    assert "resumed from step 20 (weights and optimizer state match" in printed, printed
    follow(case, "docs/quickstart.md", "A Trainer script")
    killed, undisturbed = summary(case, "hf_trainer"), summary(case, "undisturbed")
    assert (killed["failures_total"], killed["steps_lost"]) == (1, 0), killed
    assert killed["weights_sha256"] == undisturbed["weights_sha256"]


def a_converted_loop_trains_as_the_original(case):
    needs_python()
    diff = (SOURCE / "docs/converting.md").read_text().split("```diff\n")[1].split("```")[0]
    original, converted = (
        "\n".join(line[1:] for line in diff.splitlines() if not line.startswith(other))
        for other in "+-"
    )
    (case.folder / "train.py").write_text(converted)
    printed = follow(case, "docs/converting.md")
    assert summary(case, "train")["failures_total"] == 1 and (case.folder / "model.pt").exists()
    found, expected = (
        float(re.findall(r"epoch 2: loss (\S+)", output)[-1])
        for output in (printed, shell(case, "python -", original))
    )
    assert math.isclose(found, expected, abs_tol=2e-4), (found, expected)


if __name__ == "__main__":
    main(the_quickstart_works, a_converted_loop_trains_as_the_original)
