"""A restart restores a script's state."""

import json
import os
import re
import runpy
import subprocess
import sys

import pytest
from harness import TESON
from interpreter import PACKAGE
from launching import ENVIRONMENT, SCRIPTS, assert_close, launch, plain, sha_of
from sweeps import SEED, amount

pytestmark = pytest.mark.forks("torch")

SPECTRAL_NORM_SEED = 195675  # Its module holds an alias of a weight.
LOOP = """
import os, pathlib, shutil, subprocess, sys, torch, teson
job = teson.join()
model = torch.nn.Linear(1, 1)
model.register_buffer("centre", torch.zeros(1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
job.keep(model=model, optimizer=optimizer)
def train(x):
    model(x).square().backward()
{}
for n in job.steps(range(1, 7)):
    job.accumulate(train, torch.rand(2, 1))
    optimizer.step(), optimizer.zero_grad()
    {}
"""
SAVING = """
log = open("out/log", "a", buffering=1)
def save():
    torch.save(n, "out/best.new")
    os.replace("out/best.new", "out/best.pt")
    shutil.rmtree(f"out/{n % 2}", ignore_errors=True)
    os.makedirs(f"out/{n % 2}", exist_ok=True)
    pathlib.Path(f"out/{n % 2}/step").write_text(str(n))
    print(n, file=log)
    return n
def copy():
    subprocess.run(["sh", "-c", f"echo {n} >out/copy"])
"""


@pytest.mark.slow
def test_generated_scripts_keep_their_bits(case):
    assert "'same'" in plain(case, [SCRIPTS / "generated.py", 3, 7])


@pytest.mark.soak
def test_many_generated_scripts_restart(case):
    for first in range(SEED, SEED + amount(sampled=50, whole=300), 50):
        print(first, plain(case, [SCRIPTS / "generated.py", first, 50]), flush=True)


@pytest.mark.slow
def test_random_object_graphs_come_back_as_they_were(case):
    """One graph is kept, and the other is only found."""
    plain(case, [SCRIPTS / "generated_graphs.py", 8, 2])


@pytest.mark.soak
def test_many_random_object_graphs_come_back(case):
    plain(case, [SCRIPTS / "generated_graphs.py", SEED, amount(sampled=20, whole=200)])


@pytest.mark.soak
def test_aliases_of_kept_state_survive_restarts(case):
    plain(case, [SCRIPTS / "generated_aliases.py", SEED, amount(sampled=50, whole=300)])


@pytest.mark.soak
def test_a_kept_loader_does_not_continue_a_pass_that_the_script_has_left(case):
    assert "{'same': 1}" in plain(case, [SCRIPTS / "generated.py", 780024, 1])


@pytest.mark.soak
def test_spectral_norm_starts_on_shards(case):
    text, _, _ = runpy.run_path(SCRIPTS / "generated.py")["generate"](SPECTRAL_NORM_SEED)
    (case.folder / "train.py").write_text(text)
    expected = re.search("RESULT .*", plain(case, ["train.py"]))[0]
    assert expected in launch(case, "run", ["train.py"], options=["--shards=2"]).text()


@pytest.mark.soak
def test_generated_scripts_survive_a_kill_and_resume_on_shards(case):
    generator = runpy.run_path(SCRIPTS / "generated.py")
    seeds = range(SEED, SEED + amount(sampled=4, whole=13))
    for seed in (SPECTRAL_NORM_SEED, *seeds):
        text, unkept, (kill, stop) = generator["generate"](seed)
        if unkept:
            continue
        (case.folder / f"{seed}.py").write_text(text)
        faults = {"inject": [f"kill:replica=0,step={kill}"], "sets": ["cluster.min_replicas=2"]}
        first = launch(
            case, str(seed), [f"{seed}.py"], replicas=2, options=[f"--steps={stop}"], **faults
        )
        said = first.text() + launch(case, str(seed), [f"{seed}.py"], options=["--shards=2"]).text()
        is_same = re.search("RESULT .*", plain(case, [f"{seed}.py"]))[0] in said
        assert generator["verdict"](said, is_same) == "same", (seed, said)


@pytest.mark.soak
@pytest.mark.parametrize(
    "kind",
    """loops caches helpers_caches indices activations files random_effects streams stateful_loaders
    trainers credentials repeated_items dynamic_rope long_lists cycles reordered_dicts
    reassigned_containers late_modules large_attributes unmerged_entries random_data
    hooks_on_first_use tallies bound_meters""".split(),
)
def test_a_restart_restores(case, kind):
    plain(case, [SCRIPTS / "restart_checks.py", kind])


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info < (3, 15), reason="it needs Python 3.15")
def test_a_restart_restores_frozendicts_and_lazy_imports(case):
    plain(case, [SCRIPTS / "restart_checks.py", "python_3_15"])


@pytest.mark.slow
def test_sums_threads_and_buffers_of_microbatches_are_those_of_plain_python(case):
    checks = "first_tally", "new_tallies", "threads", "large_buffers"
    plain(case, [SCRIPTS / "restart_checks.py", *checks])


@pytest.mark.slow
def test_a_restart_restores_tables_and_moved_rows(case):
    plain(case, [SCRIPTS / "restart_checks.py", "tables", "moved_rows"])


@pytest.mark.slow
def test_shards_with_different_buffers_stop_before_the_first_step(case):
    (case.folder / "a.py").write_text(LOOP.format("model.centre += os.getpid()", ""))
    text = launch(case, "run", ["a.py"], options=["--shards=2"], status=2).text()
    assert "the shards of a replica have different tensors in model" in text, text


@pytest.mark.soak
def test_a_sliced_frozen_matrix_has_the_same_hash_on_one_worker(case):
    frozen = "job.keep(table=torch.nn.Embedding.from_pretrained(torch.randn(1280, 1000)))"
    (case.folder / "a.py").write_text(LOOP.format(frozen, ""))
    launch(case, "run", ["a.py"], options=["--shards=2", "--steps=2"])
    assert "not checked" not in launch(case, "run", ["a.py"]).text()


@pytest.mark.soak
def test_a_trainer_without_a_declared_method_is_refused(case):
    plain(case, [SCRIPTS / "restart_checks.py", "missing_names"])


@pytest.mark.soak
def test_trainers_of_the_oldest_transformers_restart(case):
    pins = "transformers==5.3.0 datasets==4.6.1 huggingface_hub==1.20.0 tokenizers==0.22.2"
    others = "peft==0.18.1 accelerate==1.13.0 httpx httpcore"
    plain(case, f"-m pip install --no-deps --no-compile --target=old {pins} {others}".split())
    env = {"PYTHONPATH": f"{case.folder}/old:{PACKAGE}"}
    # Since its release 5.3, datasets clears a stream's starting state by itself.
    plain(case, [SCRIPTS / "restart_checks.py", "streams", "trainers", "names_of_a_split"], env=env)


@pytest.mark.soak
def test_every_module_of_module_db_has_the_losses_of_plain_pytorch(case):
    command = [SCRIPTS / "module_db.py", "losses.json"]
    plain(case, [*command, "plain"])
    expected = json.loads((case.folder / "losses.json").read_text())
    for shards in (1, 2):
        (case.folder / "losses.json").unlink()
        launch(case, str(shards), command, options=[f"--shards={shards}", "--steps=1"])
        launch(case, str(shards), command, options=[f"--shards={shards}"])
        assert_close(json.loads((case.folder / "losses.json").read_text()), expected)


@pytest.mark.soak
def test_a_write_through_data_is_computed_in_order(case):
    (case.folder / "a.py").write_text(LOOP.format("    model.centre.data.add_(x)", ""))
    run = launch(case, "run", ["a.py"], replicas=2)
    assert "a microbatch changes `model.centre`" in run.text(), run.text()


@pytest.mark.soak
def test_a_log_on_a_full_disk_costs_no_worker(case):
    full = 'os.dup2(os.open("/dev/full", os.O_WRONLY), 1)'
    (case.folder / "a.py").write_text(LOOP.format(full, "print('line', n, flush=True)"))
    run = launch(case, "run", ["a.py"])
    assert sha_of(run) and not run.summary()["failures"] and "line 6" in run.text(), run.text()


@pytest.mark.soak
def test_a_replay_changes_no_output(case):
    def outputs():
        return {path: path.read_bytes() for path in case.folder.glob("out/**/*") if path.is_file()}

    (case.folder / "out").mkdir()
    use = "optimizer.param_groups[0]['lr'] = 0.1 / job.once(save); job.once(copy)"
    (case.folder / "a.py").write_text(LOOP.format(SAVING, use))
    run = launch(case, "run", ["a.py"])
    before = outputs()
    command = [TESON, "replay", run.folder, "--step=4", "--json"]
    found = subprocess.check_output(command, cwd=case.folder, env=os.environ | ENVIRONMENT)
    assert json.loads(found)["same_bits"] and outputs() == before and len(before) == 5
