"""Real jobs on torch's CUDA build and mock H100s (docs/guides/gpu.md), for `make check-cuda`."""

import os
import re
import shutil
import subprocess

import launching
import on_compiler
import on_device
import pytest
import standbys
import torchrunning
from gpu_tools import write_program
from harness import SOURCE, TESON
from interpreter import BUILD, PACKAGE
from launching import sha_of
from namespaces import Cluster
from on_mock_gpus import LOOP, PYTHON, SCRIPTS, SHARDS, WAITING, environment, launch, plain_output
from operating import doctor

pytestmark = pytest.mark.soak

AUDITED = ["cluster.audit_cost=1"]
LONG_VECTOR = """import os, torch, teson
from teson.launch.step.rounds import Version
Version.LATEST = int(os.environ.get("VERSION", Version.LATEST))
job, weight = teson.join(), torch.ones(3 << 20, device="cuda", requires_grad=True)
job.keep(weight=weight)
for step in job.steps(range(1, 5)):
    job.accumulate(lambda scale: (weight * scale).sum().backward(), [step])
    weight.grad = None
"""


def logs(run):
    return "".join(path.read_text() for path in run.folder.glob("logs/*"))


def plain_result(command):
    return plain_output(command).splitlines()[0]


def one_hash_across_a_kill_and_a_resume(case, command):
    expected = sha_of(launch(case, "one", command))
    kill = ["kill:replica=0,step=2,phase=reduce"]
    first = launch(case, "run", command, WAITING, replicas=2, inject=kill, options=["--steps=5"])
    assert "is back" in first.text(), first.text()
    assert (
        sha_of(launch(case, "run", command, ["cluster.prefetch_mb=0.01"], options=SHARDS))
        == expected
    )


def test_offloaded_lanes_and_borrowed_gradients_keep_the_bits_of_plain_python(case):
    # Lane 2 is no sibling of another, so a survivor all-reduces an offloaded part.
    kills = ["kill:replica=2,step=2", "kill:replica=0,step=5,phase=vote"]
    run = launch(case, "lost", [LOOP, "large", "unreplaced"], AUDITED, replicas=3, inject=kills)
    assert sha_of(run) and plain_result([LOOP]) in run.text(), run.text()
    assert f"RESULT {sha_of(run)}" in run.text()
    assert "overlap=False" in launch(case, "reads", [LOOP, "large", "reads"], status=2).text()


def test_a_run_of_version_8_keeps_the_digests_of_its_gradients(case):
    (case.folder / "a.py").write_text(LONG_VECTOR)
    launch(case, "old", ["a.py"], options=["--steps=2"], env={"VERSION": "8"})
    old, new = (launch(case, name, ["a.py"]).lines("metrics.jsonl") for name in ("old", "new"))
    assert len(old) == len(new) == 4
    for before, now in zip(old, new):
        assert before["gradient_digest"] != now["gradient_digest"]
        assert before["gradient_norm"] == pytest.approx(now["gradient_norm"], rel=1e-3)


def test_a_full_gpu_keeps_the_bits_of_plain_python(case):
    command, kills = [LOOP, "many", "full"], ["kill:replica=1,step=2,phase=vote"]
    run = launch(case, "run", command, WAITING + AUDITED, replicas=2, inject=kills, options=SHARDS)
    assert plain_result(command) in run.text() and "is back" in run.text(), run.text()
    assert run.text().count("wait in host memory") == 1, run.text()


@pytest.mark.alone  # It expects the first GPUs to be free.
def test_settings_are_the_scripts_and_all_workers_take_one_tuned_kernel(case):
    command = [LOOP, "settings", "autotuned"]
    run = launch(case, "run", command, WAITING, {"nvml_error": 1}, replicas=2)
    settings = "tf32 deterministic=True warn_only=True benchmark=False flash=1"
    assert all(f"rank={n} gpu={n} {settings}" in logs(run) for n in (0, 1)), logs(run)
    assert "ignoring the script's change" in run.text() and "host memory" not in run.text()


@pytest.mark.alone  # It expects the first GPUs to be free.
def test_a_standby_chooses_its_gpu_after_its_imports(case):
    source = standbys.COMMAND[0].read_text()
    source = source.replace("import teson", "from transformers import Trainer\nimport teson")
    (case.folder / "train.py").write_text(source)
    arguments = {"env": environment(), "replicas": 2, "sets": [f"model.python={PYTHON}", *WAITING]}
    run, (standby,) = standbys.start_warm(case, 1, ["train.py"], **arguments)
    assert standbys.kill_and_finish(case, run, 1) == sha_of(launch(case, "one", ["train.py"]))
    assert f"WORKER {standby} 1 1" in logs(run) and "host memory" not in run.text(), logs(run)


def test_workers_that_share_a_gpu_say_so(case):
    for layout in ({"replicas": 2, "sets": WAITING}, {"options": SHARDS}):
        text = launch(case, min(layout), [LOOP], controls={"gpus": 1}, **layout).text()
        assert text.count("through host memory") == 1, text


def test_atomics_are_named_and_survive_without_determinism(case):
    command, named = [LOOP, "atomics"], "last parameter that differs is model.1.bias"
    assert named in launch(case, "shards", command, options=SHARDS, status=2).text()
    assert named in launch(case, "replicas", command, WAITING, replicas=2, status=1).text()
    options, kill = ["--no-deterministic", "--steps=6"], ["kill:replica=0,step=2,phase=vote"]
    run = launch(case, "run", command, WAITING, replicas=2, options=options, inject=kill)
    assert "is back" in run.text() and "repeatable bits are off" in run.text(), run.text()
    assert run.summary()["steps_lost"] == 0
    run = launch(case, "run", command, WAITING, replicas=2, options=options[:1])
    first, second = re.findall("RESULT .*", logs(run))
    assert first == second and "deterministic=False" in run.text(), run.text()
    assert "differs" not in run.text() and "flash=None" in run.text(), run.text()


def test_padded_and_packed_batches_get_flash_attention(case):
    launch(case, "run", [SCRIPTS / "attention.py"])


def test_the_chunked_loss_has_the_bits_of_transformers():
    env = os.environ | environment(gpus=1) | {"PYTHONPATH": str(PACKAGE)}
    subprocess.check_call([PYTHON, launching.SCRIPTS / "causal_loss_checks.py", "cuda"], env=env)


def test_optimizers(case):
    one_hash_across_a_kill_and_a_resume(case, [SCRIPTS / "optimizers.py"])
    launch(case, "shards", [SCRIPTS / "optimizers.py"], options=[*SHARDS, "--steps=3"])
    run = launch(case, "shards", [SCRIPTS / "optimizers.py"], options=SHARDS)
    assert sha_of(run) == sha_of(case.runs[0])
    print(*re.findall(r"\d+ optimizers.*", run.text()))


def test_grpo(case):
    one_hash_across_a_kill_and_a_resume(case, [SCRIPTS / "trainers.py", "grpo"])


def test_generation_gathers_for_two_tokens_unless_the_gpu_is_nearly_full(case):
    command, controls = [SCRIPTS / "generation.py"], {"mib": 512}
    run = launch(case, "run", command, ["cluster.prefetch_mb=0.01"], controls, options=SHARDS)
    expected = re.findall("TOKENS .*", plain_output(command, **controls))
    assert re.findall("TOKENS .*", run.text()) == expected and len(expected) == 4
    model = int(re.search(r"MODEL (\d+)", run.text())[1])
    # A worker lacks half of the model, and each of the 12 tokens reads all of it.
    roomy, full = (
        sum(map(int, re.findall(rf"GATHERED {x} (\d+)", run.text()))) for x in (0.0, 0.8)
    )
    assert 2 * model <= roomy < 3 * model and full > 11 * model, run.text()


def test_llama_8b_keeps_its_peak_down_to_the_last_replica(case):
    # A checkpoint or a replacement would copy the state to real memory.
    sets = ["checkpoint.interval=off", "cluster.audit_cost=0.5"]
    kills = ["kill:replica=1,step=3", "kill:replica=2,step=5"]
    command, layout = [SCRIPTS / "llama_8b.py", "bfloat16", 1024], ["--lanes=3"]
    run = launch(
        case, "run", command, sets, {"hollow": 1}, replicas=3, inject=kills, options=layout
    )
    print(sorted(set(re.findall("PEAK .*", logs(run)))))
    peaks = [float(each) for each in re.findall(r"PEAK [2-5] (\S+)", logs(run))]
    # Beside 10 bytes a parameter: our fixed buffers, the checkpointed activations, and the logits.
    others = 0.5e9 + 1024 * (32 * 4096 * 2 + 128256 * 14)
    assert max(peaks) < (10 * 8.03e9 + others) / 1e9 and max(peaks) - min(peaks) < 0.1, peaks
    assert sha_of(run) and len(run.summary()["failures"]) == 2, run.text()


def one_rank(case, side, ranks, *command):
    env = os.environ | environment(hollow=1) | launching.ENVIRONMENT | {"PYTHONPATH": str(PACKAGE)}
    words = map(str, (PYTHON, SCRIPTS / "one_rank.py", side, ranks, *command))
    return subprocess.check_output(list(words), env=env, cwd=case.folder, text=True)


def test_llama_8b_on_shards_beside_fsdp2(case):
    def count(side, shards, *options):
        command = [SCRIPTS / "llama_8b.py", "float32", 4096, "fsdp", *options]
        text = one_rank(case, side, shards, *command)
        peak, counts = re.search(r"PEAK 6 (\S+).*\nCOUNTS (.*)", text).groups()
        print(side, *options, f"on {shards}: {peak} GB, {counts}")
        pairs = (each.split("=") for each in counts.split())
        return {"peak": 1e9 * float(peak)} | {name: float(value) for name, value in pairs}

    for shards, ratio in ((8, 1.0), (64, 0.8)):
        own, peer = count("teson", shards), count("torch", shards)
        assert own["peak"] <= ratio * peer["peak"]
        chunked = count("torch", shards, "chunked")["peak"]
        assert chunked <= peer["peak"]
        # On few shards, the whole gradient buffer exists while FSDP2's gradients still arrive.
        worst = max(own["peak"], count("teson", shards, "head")["peak"])
        assert worst <= (1.0 if shards == 64 else 1.08) * chunked
        assert own["launches"] <= 1.2 * peer["launches"] and own["syncs"] <= 12
        assert own["gathered_bytes"] <= 1.15 * peer["gathered_bytes"]
        assert own["reduced_elements"] == peer["reduced_elements"]
        assert own.get("other_bytes_between_nodes", 0) < 1e6


def test_llama_8b_trains_on_384_000_tokens_on_eight_gpus(case):
    """At 512,000, the 35 GB of deterministic attention's backward pass find no room."""
    command = [SCRIPTS / "llama_8b.py", "bfloat16", 384_000, "steps=2", "context=8"]
    print(peak := peak_in(one_rank(case, "teson", 8, *command)), "GB")
    assert 30 < peak < 80


def test_four_workers_divide_the_activations_of_a_sequence(case):
    def activations(*options):
        command = [SCRIPTS / "llama_8b.py", "bfloat16", 32768, "steps=1", "activations", *options]
        return int(re.search(r"ACTIVATIONS (\d+)", one_rank(case, "teson", 8, *command))[1])

    print(ratio := activations("context=4") / activations())
    assert 0.2 < ratio <= 0.35


def test_llama_8b_on_64_shards_keeps_the_peak_of_fsdp2_as_its_budget(case):
    command = [SCRIPTS / "llama_8b.py", "float32", 4096, "fsdp", "budget=7.3e9"]
    print(peak := peak_in(one_rank(case, "teson", 64, *command)), "GB")
    assert peak <= 7.3


def smallest_gpu(case, trace):
    command, env = [PYTHON, SCRIPTS / "smallest_gpu.py", trace], os.environ | environment(hollow=1)
    return int(subprocess.check_output(command, env=env, cwd=case.folder, timeout=600))


def peak_in(text):
    return max(map(float, re.findall(r"PEAK \d (\S+)", text)))


@pytest.mark.parametrize("accumulation", [1, 8, 32])
@pytest.mark.parametrize("peer", ["fsdp", "ddp"])
def test_what_fits_under_pytorch_fits_here(case, peer, accumulation):
    # DDP's gradients have the weights' dtype and ours do not, so bf16 is the harder case.
    dtype = "float32" if peer == "fsdp" else "bfloat16"
    command = [SCRIPTS / "llama_8b.py", dtype, 4096, peer, "layers=8", "steps=2"]
    command.append(f"accumulation={accumulation}")
    peers_peak = peak_in(one_rank(case, "torch", 2, *command, "trace=trace"))
    needed = smallest_gpu(case, "trace")
    print(f"{peer}, {accumulation}: a peak of {peers_peak} GB on a GPU of {needed / 1e9:.1f}")

    replicas = 1 if peer == "fsdp" else 2
    sets = ["checkpoint.interval=off", f"cluster.min_replicas={replicas}"]
    # This case misses 1.1: FSDP2's gradients appear one by one, and fill the holes of its cache.
    ratio = 1.15 if (peer, accumulation) == ("fsdp", 1) else 1.1
    controls = {"hollow": 1, "mib": int(ratio * needed) >> 20}
    options = ["--lanes=2", f"--shards={2 // replicas}"]
    run = launch(case, "run", command, sets, controls, replicas=replicas, options=options)
    print(f"teson: a peak of {peak_in(logs(run))} GB")
    assert not run.summary()["failures"], run.text()
    assert run.text().count("wait in host memory") == (accumulation > 1), run.text()


def test_a_trainer_logs_the_losses_of_plain_python_also_when_some_are_not_finite(case):
    command = [SCRIPTS / "nan_losses.py", case.folder / "out"]
    expected = plain_result(command)
    assert "LOSSES [2.5, " in expected and "nan" not in expected and "inf" not in expected
    assert expected in launch(case, "run", command).text()


def test_a_job_that_does_not_fit_is_told_its_shards(case):
    for mib, problem, status in ((40_000, "no room for 32.1 GB", 2), (81_079, "out of memory", 1)):
        command, controls = [SCRIPTS / "llama_8b.py", "float32", 16], {"hollow": 1, "mib": mib}
        text = launch(case, str(mib), command, controls=controls, status=status).text()
        assert problem in text and f"--shards {8 if mib == 40_000 else 4} " in text, text
    if os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") < 12 * 8.03e9:
        assert "copies about 96 GB" in text, text


def test_a_module_in_cpp_keeps_its_bits(case):
    sets = [*on_device.SETS, *launching.PATIENT, "train.fused_kernels=false", "train.compute=fp32"]
    sets += [f"model.module={TESON.absolute().with_name('example_own_model')}", "batch.lanes=2"]
    for engine, share in (([], "update"), (["train.engine=graph"], "weights")):
        jobs = {f"{share}-{n}": sets + engine + on_device.mesh(1, n, share) for n in (1, 2)}
        runs = [case.train(name, sets=job, env=environment()) for name, job in jobs.items()]
        assert on_device.sha_of(runs[0]) == on_device.sha_of(runs[1])


def test_python_models_keep_their_bits(case):
    sets = [f"model.python={PYTHON}", *launching.PATIENT, "train.fused_kernels=false"]
    sets += ["train.steps=3", "optimizer.warmup_steps=1", "train.device=cuda"]
    for route in ("hooks", "compiler"):
        job = [*on_compiler.job("nanogpt"), *sets, f"train.route={route}"]
        runs = [
            case.start(f"{route}-{n}", sets=job + on_device.mesh(1, n), env=environment()).wait(600)
            for n in (1, 2)
        ]
        assert on_device.sha_of(runs[0]) == on_device.sha_of(runs[1])


def test_across_network_namespaces(case):
    with Cluster(2, case.folder) as cluster:
        hosts = {"options": ["--hosts", ",".join(cluster.hosts)], "prefix": cluster.on_near()}
        hosts["options"] += [f"--env={name}" for name in environment()]
        hosts["options"].append(f"--env=TESON_TEST_DEVICE_FOLDER={case.folder}")  # NCCL's sockets
        hosts["options"].append("--health=ignore")  # Admission expects the bandwidth of an H100.
        env, kill = {"TESON_SSH": str(cluster.ssh)}, ["kill:replica=0,step=2"]
        run = launch(case, "run", [LOOP], WAITING, replicas=2, inject=kill, env=env, **hosts)
    assert plain_result([LOOP]) in run.text() and "is back" in run.text(), run.text()


@pytest.mark.alone  # It expects the first GPUs to be free.
def test_the_self_test_passes_but_for_the_fused_kernels(case):
    env = environment(gpus=2) | launching.ENVIRONMENT | {"TESON_PYTHON": str(PYTHON)}
    command = [TESON, "devices", "--test"]
    done = subprocess.run(
        command, env=os.environ | env, capture_output=True, text=True, check=False
    )
    assert done.stdout.count(": ok\n") == 3 and "Trainer: ok" in done.stdout, done
    assert re.search("the CPU: FAILED\n.*runs no cubin", done.stdout), done
    shutil.rmtree(re.search("logs are in '(.*)'", done.stderr)[1])


def test_the_doctor_compiles_a_triton_kernel(case):
    env = environment() | {"TESON_PYTHON": str(PYTHON), "TRITON_CACHE_DIR": f"{case.folder}/cache"}
    assert re.search(
        "triton +PROBLEM.*C compiler", doctor(case, case.folder, env=env | {"CC": "false"})
    )
    assert re.search(
        r"triton +\S+ compiles a kernel", text := doctor(case, case.folder, env=env)
    ), text


def test_a_triton_kernel_leaves_no_weight_gathered(case):
    launch(
        case, "run", [SCRIPTS / "triton_weights.py"], ["cluster.prefetch_mb=0.01"], options=SHARDS
    )


def test_the_benchmarks_trainer_runs_launched_and_with_fsdp2(case):
    env = environment(gpus=2) | launching.ENVIRONMENT | {"PYTHONPATH": str(PACKAGE)}
    command = [PYTHON, SCRIPTS / "bench_trainer.py"]
    subprocess.run(command, env=os.environ | env, cwd=case.folder, check=True)


def test_declarations_operators_and_kernels_fit_the_cuda_build():
    environment()  # It skips the test without that build.
    subprocess.run([SOURCE / "tools/check_cuda", BUILD], check=True)


def test_rocm_has_our_functions_and_compiles_our_kernels():
    if not os.path.exists(f"{os.environ.get('ROCM_PATH', SOURCE / 'build/rocm')}/lib/libhiprtc.so"):
        pytest.skip("no hipRTC; run make check-cuda, with micromamba or ROCM_PATH")
    subprocess.run([SOURCE / "tools/check_rocm", BUILD], check=True)


def test_a_scripts_own_torch_admits_the_gpus():
    command = [PYTHON, SOURCE / "python/teson/common/checks/gpu_check.py"]
    assert subprocess.check_output(command, env=environment(gpus=2)) == b"admission: healthy\n"


def test_a_torchrun_job_resumes_after_its_gpu_was_tested(case):
    ssh = write_program(case.folder / "ssh", 'exec sh -c "$2"')
    variables = (f"{name}={value}" for name, value in environment(gpus=2).items())
    words = ["--hosts=127.0.0.1", "--listen=tcp:127.0.0.1:0", "--hang-timeout=20", "--no-python"]
    words += ["env", *variables, PYTHON, SCRIPTS / "hangs_once.py"]
    run = torchrunning.start(case, *words, TESON_SSH=ssh)
    torchrunning.expect(run, 0, "all hosts pass their tests", f"step 3 ({torchrunning.MATCHES}")
    assert "not checked" not in run.text(), run.text()
