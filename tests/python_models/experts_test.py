"""Expert parallelism and the router's figures, under `teson train` and `teson launch`."""

import json
import math
import subprocess

import launching
import on_device
import pytest
from borrowed import plan, sent_by_a_worker
from harness import APART, SOURCE, TESON
from interpreter import PYTHON
from on_device import sha_of
from on_experts import MODELS, figures, job, launch
from on_hooks import KILL, ONE_STEP_OF_SGD, assert_gradient_of_pytorch, train
from sweeps import sample

pytestmark = pytest.mark.forks("transformers")

FAMILIES = ["qwen3_moe", "qwen3_5_moe_text", "mixtral", "deepseek_v3", "glm4_moe", "gpt_oss"]
BATCHES = ("data.function", "model.loss")
BF16, BALANCING = ["train.compute=bf16"], ["train.router_bias_rate=0.01"]


@pytest.mark.slow
def test_a_job_has_the_gradient_of_transformers(case):
    run = train(case, job("gpt_oss", 2, 2) + ONE_STEP_OF_SGD)
    assert_gradient_of_pytorch("gpt_oss", run, models=MODELS)


@pytest.mark.slow
def test_a_script_has_the_gradient_of_transformers(case):
    name = "mixtral+compared"
    run = launch(case, [name], 2, 2, env={"STEPS": "1"})
    assert run.results[name]["error"] < 1e-5, run.results
    assert run.traffic[name]["answers"] > 0 == run.traffic[name]["gathers"], run.traffic


def assert_same_results(case, cases, layouts, gathers=()):
    """Returns the run of one worker. Only the cases in `gathers` may gather experts."""
    alone = launch(case, cases)
    for shards, degree in layouts:
        run = launch(case, cases, shards, degree)
        different = [name for name in cases if run.results[name] != alone.results[name]]
        assert not different and figures(run) == figures(alone), (shards, degree, different)
        assert degree == 1 or run.traffic[cases[0]]["answers"] > 0, run.traffic
        assert not [n for n in cases if run.traffic[n]["gathers"] and n not in gathers], run.traffic
    return alone


@pytest.mark.soak
def test_a_script_has_transformers_gradients_and_one_hash(case):
    cases = [f"{name}+compared" for name in (*FAMILIES, "skewed")]
    # The biases of gpt-oss are too short for a CPU to update slices with the bits of the whole.
    alone = assert_same_results(case, cases, [(2, 1), (2, 2), (4, 2), (4, 4)], ["gpt_oss+compared"])
    errors = {name: found["error"] for name, found in alone.results.items()}
    print(errors)
    assert max(errors.values()) < 1e-5, errors
    last = alone.lines("metrics.jsonl")[-1]
    assert (last["expert_load_max"], last["expert_load_min"]) == (4, 0), last


@pytest.mark.soak
def test_what_a_script_may_do_changes_no_bit(case):
    options = ["fused", "foreach", "bf16", "bf16+fused", "autocast", "checkpointed", "reentrant"]
    staying = [f"mixtral+{each}" for each in (*options, "uneven", "uneven+checkpointed", "lora")]
    gathering = ["mixtral+lora_experts", "mixtral+late+penalty", "mixtral+adafactor"]
    gathering += ["gpt_oss+bf16+uneven", "gpt_oss+autocast+fused", "skipping"]
    layouts = sample([(2, 2), (4, 2)], 1)
    assert_same_results(case, staying + gathering, layouts, gathers=gathering)


@pytest.mark.soak
def test_a_script_survives_faults_and_changes_its_degree(case):
    cases, env = ["gpt_oss", "with_aux_loss+fused"], {"STEPS": "6"}
    alone = launch(case, cases, env=env)
    waits = {"replicas": 2, "sets": ["cluster.min_replicas=2"]}
    killed = launch(case, cases, 2, 2, env=env | {"KILL": str(case.folder / "killed")}, **waits)
    assert killed.results == alone.results and len(killed.summary()["failures"]) == 1, killed.text()
    waits["sets"] += ["checkpoint.every=4"]
    flipped = launch(case, cases, 2, 2, env=env, inject=["bitflip:replica=1,step=5"], **waits)
    assert flipped.results == alone.results and "All go back" in flipped.text(), flipped.text()
    for step, shards, degree in ((2, 4, 4), (3, 4, 2), (4, 4, None), (5, 2, 2), (8, 1, None)):
        launch(case, cases, shards, degree, "moved", [f"--steps={step}"], env=env)
    assert launch(case, cases, 2, 2, "moved", env=env).results == alone.results


@pytest.mark.soak
def test_a_script_balances_by_the_bias(case):
    """Its weights stand still, so that only the bias moves the load."""
    arguments = {"sets": BALANCING, "env": {"STEPS": "30"}}
    alone = launch(case, ["unbalanced+still"], **arguments)
    run = launch(case, ["unbalanced+still"], 2, 2, replicas=2, inject=KILL, **arguments)
    assert run.results == alone.results, run.text()
    assert_balanced(alone)
    first = launch(case, ["skewed"], sets=BALANCING, env={"STEPS": "1"}).results["skewed"]
    for biases in first["biases"]:
        assert_moved_once(biases)


def assert_moved_once(biases):
    """Those of `skewed`, whose expert 1 has too many tokens and whose last four have none."""
    expected = [8.99, *[-8.99] * 4]
    assert all(map(math.isclose, [round(each, 4) for each in biases[1:2] + biases[4:]], expected))


def assert_balanced(run):
    loads = [line["expert_load_max"] for line in run.lines("metrics.jsonl")]
    assert loads[0] > 2.5 and sum(loads[-5:]) / 5 < 2.2, loads


@pytest.mark.soak
def test_a_script_runs_on_the_test_device(case):
    """With a shared expert, the order of autograd's sums matters."""
    arguments = {"sets": ["train.device=cuda"], "env": on_device.environment()}
    alone = launch(case, ["glm4_moe"], **arguments)
    for shards in (2, 4):
        run = launch(case, ["glm4_moe"], shards, 2, **arguments)
        assert run.results == alone.results and run.traffic["glm4_moe"]["answers"], run.text()


@pytest.mark.soak
def test_mistakes_are_refused_with_the_remedy(case):
    for name, part in [
        ("six_experts", "divisor of the 6 experts of a layer, found 4; these fit: 1, 2"),
        ("eager", "leave that argument out"),
    ]:
        assert part in launch(case, [name], 4, 4, status=2).text()
        assert part in train(case, job(name, 4, 4), status=2).text()
    assert "overlap=False" in launch(case, ["mixtral+penalty"], 2, 2, status=2).text()
    assert "outside their module" in train(case, job("penalized", 2, 2), status=2).text()
    assert "has a bias" in launch(case, ["mixtral"], sets=BALANCING, status=2).text()
    assert "has a bias" in train(case, job("mixtral") + BALANCING, status=2).text()
    dense = [launching.SCRIPTS / "loop.py", "out.json"]
    run = launching.launch(case, "dense", dense, 2, options=["--shards=2", "--expert-parallel=2"])
    assert "none of transformers' fused experts" in run.text(), run.text()


@pytest.mark.soak
@pytest.mark.parametrize("name", sample([*FAMILIES, "skewed"], 2))
def test_a_job_has_transformers_gradients_and_one_hash(case, name):
    stepped = train(case, job(name, 2, 2) + ONE_STEP_OF_SGD, apart=True)
    assert_gradient_of_pytorch(name, stepped, models=MODELS)
    alone, run = train(case, job(name)), train(case, job(name, 4, 4), apart=True)
    assert sha_of(run) == sha_of(alone) and figures(run) == figures(alone), name


@pytest.mark.soak
@pytest.mark.parametrize(
    "name, sets",
    sample(
        [
            ("wide", ["batch.microbatches=1"]),
            ("wide", ["train.recompute=full", "optimizer.method=muon"]),
            ("in_bf16", BF16),
            ("mixtral", [*BF16, "lora.rank=4"]),
            ("skipping", ["batch.microbatches=1"]),
        ],
        2,
    ),
)
def test_a_job_has_one_hash_for_every_mesh(case, name, sets):
    expected = sha_of(train(case, job(name) + sets))
    assert sha_of(train(case, job(name, 4, 2) + sets, apart=True)) == expected, (name, sets)
    killed = train(case, job(name, 2, 2, replicas=2) + sets, inject=KILL)
    assert sha_of(killed, failures=1) == expected, (name, sets)


@pytest.mark.soak
def test_a_job_changes_its_degree_and_balances_by_the_bias(case):
    sets = [*BALANCING, "optimizer.schedule=constant", "train.steps=30"]
    alone = train(case, job("unbalanced") + sets)
    assert_balanced(alone)
    for steps, shards, degree in ((3, 4, 4), (6, 4, 2), (9, 2, 1)):
        case.train(
            "moved", sets=[*job("unbalanced", shards, degree), *sets, f"train.steps={steps}"]
        )
    kill = ["kill:replica=1,step=12"]
    run = case.train("moved", sets=job("unbalanced", 2, 2, replicas=2) + sets, inject=kill)
    assert sha_of(run, failures=1) == sha_of(alone) and figures(run) == figures(alone)
    first = train(case, [*job("skewed", 2, 2), *BALANCING, "train.steps=1"])
    subprocess.run([TESON, "export", first.folder, case.folder / "exported"], check=True)
    code = (
        "import transformers as t; model = t.AutoModel.from_pretrained('exported');"
        "print(model.layers[1].mlp.gate.e_score_correction_bias.tolist())"
    )
    assert_moved_once(json.loads(launching.plain(case, ["-c", code])))
    adapted = train(case, [*job("skewed"), *BALANCING, "train.steps=1", "lora.rank=4"])
    export = [TESON, "export", adapted.folder, case.folder / "merged"]
    assert "--merge" in subprocess.run(export, capture_output=True, text=True, check=False).stderr
    subprocess.run([*export, "--merge"], check=True)
    assert_moved_once(json.loads(launching.plain(case, ["-c", code.replace("exported", "merged")])))


@pytest.mark.soak
@pytest.mark.parametrize(
    "name, sets", [("unbalanced", [*BALANCING, *BF16]), ("wide", ["batch.microbatches=1"])]
)
def test_a_job_runs_on_the_test_device(case, name, sets):
    sets, env = [*sets, "train.device=cuda"], on_device.environment()
    expected = sha_of(train(case, job(name) + sets, env=env))
    assert sha_of(train(case, job(name, 4, 2) + sets, env=env)) == expected, name
    killed = train(case, job(name, 2, 2, replicas=2) + sets, env=env, inject=KILL)
    assert sha_of(killed, failures=1) == expected, name


@pytest.mark.soak
def test_workers_send_as_much_as_was_planned(case):
    """With many tokens, since the plan leaves out that shards end at blocks and not at experts."""
    sets = [each for each in job("wide", 2, 2, replicas=2) if not each.startswith(BATCHES)]
    sets += ["data.vocabulary=512", "batch.sequences=16", "batch.sequence_length=256"]
    counted = sent_by_a_worker(case, "run", sets, APART)
    planned = plan(sets, machines=4)["sent_bytes_per_rank"]
    print(f"planned {planned}, counted {counted}")
    assert abs(planned / counted - 1) < 0.1, (planned, counted)


@pytest.mark.soak
@pytest.mark.cold
def test_no_owner_holds_the_gradients_of_all_layers(case):
    """These are 377 MB, and a worker's state is twice that."""
    sets = ["batch.microbatches=1", "batch.lanes=2", "train.steps=2"]
    runs = (train(case, job("deep", 2, degree) + sets, apart=True) for degree in (1, 2))
    gathering, owning = (max(run.summary()["memory_peaks"]) for run in runs)
    assert owning < gathering + 100e6, (owning, gathering)


@pytest.mark.soak
def test_the_shipped_job_fits_in_the_plan(case):
    words = [TESON, "plan", "configs/qwen3_30b_a3b.toml", "--device=h100", "--json"]
    done = subprocess.run(
        [*words, f"--set=model.python={PYTHON}"], cwd=SOURCE, stdout=subprocess.PIPE, check=True
    )
    plan = json.loads(done.stdout)
    # Its model card says 30.5 and 3.3 billion.
    assert round(plan["parameters"], -8) == 30_500_000_000, plan
    assert 3.3e9 < plan["active_parameters"] < 3.4e9, plan
    assert plan["fits"] and plan["suggested_expert_parallel"] == plan["expert_parallel"], plan
