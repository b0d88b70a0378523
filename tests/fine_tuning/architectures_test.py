"""Every causal language model of transformers, and every image-text model on text.

With TESON_WRITE_DOCS=1 it writes docs/reference/architectures.md.
"""

import collections
import json
import os
import re
import shutil
import textwrap

import architectures
import pytest
import tiny_models
from harness import SOURCE
from preparing import says
from reference import transformers
from sweeps import sample

pytestmark = [pytest.mark.soak, pytest.mark.forks("transformers")]

WRITES_PAGE = bool(os.environ.get("TESON_WRITE_DOCS"))
PARTS = 1 if WRITES_PAGE else 24
PAGE = SOURCE / "docs/reference/architectures.md"
HEADER = """# Architectures

These are the causal language models and image-text models of `transformers` {version}, by
`model_type`. Of the {tried} that run as a decoder on text alone, **{right} can be
[fine-tuned](../guides/fine_tuning.md)** with `teson train`, and {refused} are refused.
For a tiny model in fp32 on a CPU, a step gives the loss, gradient norm and weights of
`transformers`.

<!-- TESON_WRITE_DOCS=1 pytest -m soak tests/fine_tuning/architectures_test.py writes this page. -->

## Trained

The [route](../guides/own_model.md#routes) and [packing](../guides/fine_tuning.md#packing) are
decided for each job, so another configuration of the same architecture may get others.
"""
COLUMNS = "\n| architectures | {} |\n|---|---|\n"
OTHERS = {
    "refused": "## Refused\n\nThese are refused before workers start.",
    "no text model": "## Not for text alone\n\nThese need other inputs, and are refused too.",
    "not built": "## Not tried\n\nThe test cannot build these with the pinned packages.",
}


def cell(cause):
    """The first sentence, without paths, exceptions and remedies."""
    cause = re.sub(r" \(/[^)]*\)|^teson: |'base' ", "", " ".join(cause.split()))
    cause = re.sub(r"(?<=on tokens alone) \(.*", "", cause)
    return textwrap.shorten(re.split(r"; |\. ", cause)[0], 140, placeholder=" …").replace(
        "|", "\\|"
    )


def why_not_built(error):
    return "needs Pillow" if "PIL" in error else "fails with the test's tiny configuration"


def table(heading, descriptions):
    """Has a row for each description, with all the architectures that share it."""
    rows = collections.defaultdict(list)
    for kind, description in descriptions.items():
        rows[description].append(kind)
    lines = [f"| {', '.join(kinds)} | {description} |\n" for description, kinds in rows.items()]
    return COLUMNS.format(heading) + "".join(lines)


def route_of(outcome):
    route = f"{outcome['route']}, {'packed' if outcome['packed'] else 'not packed'}"
    return f"{route}: {cell(outcome['cause'])}" if outcome["route"] == "hooks" else route


def page(found):
    counts = collections.Counter(outcome["result"] for outcome in found.values())
    right, refused = counts["right"], counts["refused"]
    version = transformers.__version__
    text = HEADER.format(version=version, tried=right + refused, right=right, refused=refused)
    routes = {kind: route_of(x) for kind, x in found.items() if x["result"] == "right"}
    text += table("route", routes)
    for result, heading in OTHERS.items():
        explain = why_not_built if result == "not built" else cell
        causes = {kind: explain(x["cause"]) for kind, x in found.items() if x["result"] == result}
        text += f"\n{heading}\n{table('cause', causes)}"
    return text


def test_rwkv_is_validated_without_rescaling(case):
    samples = architectures.save(case, tiny_models.build("rwkv", rescale_every=1))
    shutil.copyfile(case.folder / "chats.jsonl", case.folder / "copy.jsonl")
    settings = {"data.validation": "copy.jsonl", "train.evaluate_batches": 8}
    architectures.train(case, {**settings, "train.route": "hooks"})
    exported = architectures.export(case)
    assert exported.config.rescale_every == 1
    expected = architectures.loss_alone(exported.train(), samples)
    assert (
        abs(json.loads((case.folder / "run/summary.json").read_text())["val_loss"] - expected)
        < 1e-4
    )


def test_a_hybrid_with_a_tower_and_a_model_without_a_causal_class_train_on_text(case):
    for kind, packed in (("qwen3_5", False), ("mistral3", True)):
        found = architectures.outcome(architectures.case_in(case, kind), kind)
        assert (found["result"], found["packed"]) == ("right", packed), found
    found = architectures.outcome(architectures.case_in(case, "cpmant"), "cpmant")
    assert found["result"] == "refused", found
    says(found["cause"], "CpmAntForCausalLM", "padding")


def documented_results():
    _, *tables = PAGE.read_text().split("\n## ")
    return {
        kind: result
        for result, rows in zip(("right", *OTHERS), tables)
        for kinds in re.findall(r"^\| ([^|]+) \|", rows, re.M)[1:]
        for kind in kinds.split(", ")
    }


@pytest.mark.parametrize("part", sample(range(PARTS), 2))
def test_none_differs_and_few_are_refused(case, part):
    found, wrong = {}, {}
    for kind in list(tiny_models.KINDS)[part::PARTS]:
        own = architectures.case_in(case, kind)
        try:
            found[kind] = architectures.outcome(own, kind)
            shutil.rmtree(own.folder)
        except AssertionError as error:
            wrong[kind] = str(error)
        print(kind, found.get(kind) or wrong[kind], flush=True)
    assert not wrong, wrong
    if WRITES_PAGE:
        PAGE.write_text(page(found))
    # Each part is compared with the page, so the page's totals hold for all parts together.
    documented = documented_results()
    changed = {kind: x for kind, x in found.items() if x["result"] != documented.get(kind)}
    # Further packages, such as Pillow, let more architectures be built.
    assert all(
        (documented.get(k), x["result"]) == ("not built", "right") for k, x in changed.items()
    ), changed
    counts = collections.Counter(documented.values())
    assert counts["right"] >= 0.95 * (counts["right"] + counts["refused"]), counts
    assert counts["not built"] <= 8, counts
