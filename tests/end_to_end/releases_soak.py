"""The Python models that d91eebb has stored, and its Python examples, still work."""

import hashlib
import json
import re
import shutil

from harness import SOURCE, main
from on_compiler import needs_transformers
from python_test import PYTHON, needs_python
from releases_test import (
    RELEASES,
    assert_chats_as_d91eebb,
    resume_d91eebb,
    run,
    teson,
    unpack_d91eebb,
)

LOAD = """
import json, sys, modules, teson
module = getattr(modules, sys.argv[2])()
state = module.state_dict()
for tensor in state.values():
    tensor.zero_()
assert teson.load(sys.argv[1], module) == int(sys.argv[3])
print(json.dumps({name: state[name].tolist() for name in state}))
"""
COMPARE = """
import sys, torch
from safetensors.torch import load_file
for file in sys.argv[1:]:
    torch.testing.assert_close(load_file(file), load_file(f"expected/lora/{file}"))
"""


def load(case, folder, module, step):
    return json.loads(run(case, PYTHON, "-c", LOAD, folder, module, str(step)).stdout)


def load_and_resume(case, name, module, **options):
    needs_python()
    unpack_d91eebb(case)
    expected = (case.folder / "expected" / name / "loaded.json").read_text()
    assert load(case, f"runs/{name}", module, 4) == json.loads(expected)
    return resume_d91eebb(case, name, **options)


def a_compiled_module_loads_and_resumes(case):
    assert "route:  compiler" in load_and_resume(case, "compiled", "Bigram")


def a_module_that_hooks_shard_loads_and_resumes(case):
    """The gradient of a bias before BatchNorm is rounding error, which Adam scales up. So that
    bias, the running mean and the validation loss depend on the CPU, but nothing else does."""
    assert "route:  hooks" in load_and_resume(case, "hooks", "Classifier", is_portable=False)
    versions = "--set=train.version=1", "--set=data.version=1"  # those of the stored run
    teson(case, "train", "hooks.toml", "--run-dir=whole", "--steps=8", *versions)
    resumed, whole = (load(case, folder, "Classifier", 8) for folder in ("runs/hooks", "whole"))
    for name in whole.keys() - {"layers.0.bias", "layers.1.running_mean"}:
        pairs = zip(*(re.findall(r"[-\d.e]+", str(each[name])) for each in (resumed, whole)))
        assert max(abs(float(a) - float(b)) for a, b in pairs) < 1e-4, name


def a_lora_run_chats_exports_and_resumes(case):
    needs_transformers()
    unpack_d91eebb(case)
    assert_chats_as_d91eebb(case, "runs/lora", "lora/run.txt")
    assert_chats_as_d91eebb(case, "expected/lora/merged", "lora/merged.txt")
    teson(case, "export", "runs/lora", "export")
    teson(case, "export", "runs/lora", "merged", "--merge")
    run(case, PYTHON, "-c", COMPARE, "export/adapter_model.safetensors", "merged/model.safetensors")
    resume_d91eebb(case, "lora")


def copy_examples(case):
    """As the release had them: release_copies_test.py says where they are kept."""
    (case.folder / "examples/python").mkdir(parents=True)
    for line in (RELEASES / "d91eebb/examples/SHA256SUMS").read_text().splitlines():
        digest, name = line.split()
        for path in (SOURCE / "examples" / name, *RELEASES.glob(f"*/examples/{name}")):
            if path.exists() and hashlib.sha256(path.read_bytes()).hexdigest() == digest:
                shutil.copy(path, case.folder / "examples" / name)


def its_examples_of_training_work(case):
    needs_python()
    copy_examples(case)
    # Guessing among three classes has a loss of 1.1, and among ten of 2.3.
    assert float(run(case, PYTHON, "examples/python/one_call.py").stdout.split()[-1]) < 0.5
    teson(case, "train", "examples/python/digits.toml")
    assert json.loads((case.folder / "runs/digits/summary.json").read_text())["loss_last"] < 1


def its_examples_of_actors_work(case):
    needs_python()
    copy_examples(case)
    assert "[110, 111, 12, 13]" in run(case, PYTHON, "examples/python/hello_actors.py").stdout
    # Guessing is right one time in ten.
    for name, measure in (("grpo", "held-out reward"), ("train_and_evaluate", "accuracy")):
        said = run(case, PYTHON, f"examples/python/{name}.py").stdout
        assert float(re.findall(rf"{measure} (\d\.\d+)", said)[-1]) > 0.6, said


if __name__ == "__main__":
    main(
        a_compiled_module_loads_and_resumes,
        a_module_that_hooks_shard_loads_and_resumes,
        a_lora_run_chats_exports_and_resumes,
        its_examples_of_training_work,
        its_examples_of_actors_work,
    )
