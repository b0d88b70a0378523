"""Checkpoints in buckets that fail, on machines that are lost, and who reads how much of one."""

import collections
import json
import os
import pathlib
import re
import shutil
import signal
import subprocess
import threading
import time

import launching
import pytest
import s3
from harness import ENDLESS, HANG_SECONDS, SOURCE, TESON, processes_of, wait_until
from interpreter import PACKAGE, PYTHON
from operating import resumed_from, strace, two_hosts

SMALL = ["train.steps=12", "optimizer.warmup_steps=2", "optimizer.decay_steps=8"]
SETS = [*SMALL, "checkpoint.every=4", f"checkpoint.dir={s3.URL}"]
ONE = ["cluster.replicas=1", "optimizer.warmup_steps=1"]
LAYOUTS = [
    ["cluster.replicas=1", "cluster.shards=2", "cluster.share=weights"],
    ["cluster.replicas=2"],
    ["cluster.replicas=1", "cluster.shards=4"],
]


def teson(store, *arguments, status=0):
    words, environment = [TESON.absolute(), *map(str, arguments)], store.environment
    done = subprocess.run(
        words, capture_output=True, text=True, timeout=HANG_SECONDS, env=environment, check=False
    )
    assert done.returncode == status, done
    return done.stdout + done.stderr


def assert_same_history(run, plain):
    found, expected = run.summary(), plain.summary()
    for key in ("weights_sha256", "samples_used", "samples_planned", "loss_first", "loss_last"):
        assert found[key] == expected[key], (key, found, expected, run.text())
    losses = [{s["step"]: s["loss"] for s in each.lines("metrics.jsonl")} for each in (run, plain)]
    assert losses[0] == losses[1], losses


@pytest.mark.slow
def test_a_run_resumes_from_the_bucket_alone(case):
    plain = case.train("plain", sets=[*SMALL, "cluster.replicas=1"])
    with s3.serve(case.folder) as store:
        env = store.environment
        refused = case.train(status=1, sets=SETS, env={**env, "AWS_ACCESS_KEY_ID": s3.READER})
        assert "checkpoint.dir" in refused.text() and "may list, read, write" in refused.text()
        assert not refused.folder.exists()

        store.put(foreign := "run/run/model.pt", b"the user's")
        first = case.train(sets=[*SETS, "train.steps=8", "cluster.replicas=1"], env=env)
        assert not list(first.folder.glob("**/inc-*")) and not (case.folder / "s3:").exists()
        shutil.rmtree(first.folder)
        sharded = ["cluster.replicas=1", "cluster.shards=2", "cluster.share=weights"]
        again = case.train("elsewhere", sets=[*SETS, *sharded], env=env)
        assert_same_history(again, plain)
        assert resumed_from(again) == [8] and store.steps() == [8, 12], store.keys()
        assert store.get(foreign) == b"the user's"
        secrets = (s3.SECRET.encode(), (again.folder / "secret").read_bytes())
        assert not [key for key in store.keys() if any(s in store.get(key) for s in secrets)]

        teson(store, "export", s3.URL, case.folder / "from_bucket")
        teson(store, "export", plain.folder, case.folder / "from_disk")
        exported = [
            case.folder / name / "model.safetensors" for name in ("from_bucket", "from_disk")
        ]
        assert exported[0].read_bytes() == exported[1].read_bytes()


def descendants(pid):
    tasks = pathlib.Path(f"/proc/{pid}/task").glob("*/children")
    children = [int(child) for task in tasks for child in task.read_text().split()]
    return [pid, *(each for child in children for each in descendants(child))]


def lose_everything(run):
    pids = descendants(run.process.pid)
    launching.send(pids, signal.SIGSTOP)
    launching.send(pids, signal.SIGKILL)
    run.process.wait()
    wait_until(lambda: not processes_of(run.folder), 15, lambda: "processes are left")
    shutil.rmtree(run.folder)


def flip_a_byte(store, name):
    (key,) = [key for key in store.keys() if key.endswith(name)]
    data = bytearray(store.get(key))
    data[len(data) // 2] ^= 1
    store.put(key, bytes(data))


@pytest.mark.soak
def test_killed_at_each_stage_of_an_upload_on_hosts_that_share_nothing(case):
    plain = case.train("plain", sets=[*SMALL, "train.steps=40"])
    arguments, ssh = two_hosts(case)
    # The request that the run dies at, once a first checkpoint is there.
    stages = {
        "the first array": lambda method, path: method == "PUT" and "weights-" in path,
        "the last array": lambda method, path: method == "PUT" and "adam_v-" in path,
        "the records": lambda method, path: method == "PUT" and path.endswith("index.json"),
        "the manifest": lambda method, path: method == "PUT" and path.endswith("manifest.json"),
        "removing the old one": lambda method, _: method in ("DELETE", "POST"),
    }
    with s3.serve(case.folder) as store:
        for number, (stage, is_fatal) in enumerate(stages.items()):
            prefix, reached, killed = f"run{number}", threading.Event(), threading.Event()

            def rule(method, path, is_fatal=is_fatal, prefix=prefix, events=(reached, killed)):
                if is_fatal(method, path) and store.steps(prefix):
                    events[0].set()
                    events[1].wait()
                    return 500
                return None

            sets = [*SETS, "train.steps=40", "checkpoint.keep=1"]
            sets.append(f"checkpoint.dir=s3://{s3.BUCKET}/{prefix}")
            options = {"arguments": arguments, "env": {**store.environment, **ssh}}
            store.rule = rule
            run = case.start(sets=[*sets, *LAYOUTS[number % 3]], **options)
            wait_until(reached.is_set, 120, run.text)
            assert "does not share" in run.text(), run.text()
            lose_everything(run)
            store.rule = lambda *_: None
            killed.set()
            (*_, newest) = store.steps(prefix)
            again = case.train(sets=[*sets, *LAYOUTS[(number + 1) % 3]], **options)
            assert_same_history(again, plain)
            assert resumed_from(again) == [newest], (stage, again.text())
            assert store.steps(prefix, name="") == store.steps(prefix), (stage, store.keys(prefix))
            shutil.rmtree(again.folder)


@pytest.mark.soak
def test_training_goes_on_while_the_bucket_fails_or_stalls(case):
    with s3.serve(case.folder) as store:
        sets = [*SETS, *ENDLESS, "checkpoint.every=20", "cluster.replicas=1"]
        run = case.start(sets=sets, env=store.environment)
        wait_until(store.steps, 60, run.text)
        healed = threading.Event()
        # The stall outlasts a request's time limit.
        for rule, seconds in ((lambda *_: 503, 5), (lambda *_: healed.wait() and None, 35)):
            store.rule = rule
            time.sleep(seconds)
            step = run.step()
            run.wait_step(step + 25)
            store.rule = lambda *_: None
            if seconds > 5:
                healed.set()
            wait_until(lambda step=step: max(store.steps(), default=0) > step, 120, run.text)
        run.stop_after(1)
        assert run.summary()["failures"] == [], run.text()
        assert max(store.steps()) == run.step() and "HTTP 503" in run.text(), run.text()
        case.assert_same_bits(run, [])


@pytest.mark.soak
def test_two_runs_do_not_share_a_prefix(case):
    with s3.serve(case.folder) as store:
        options = {"sets": [*SETS, *ENDLESS, "cluster.replicas=1"], "env": store.environment}
        first = case.start("first", **options)
        wait_until(store.steps, 60, first.text)
        assert "in use by a living run" in case.train("second", status=2, **options).text()
        # One that falls silent is replaced, and gives up when it wakes.
        pids = descendants(first.process.pid)
        launching.send(pids, signal.SIGSTOP)
        second = case.start("second", **options)
        second.wait_text("resumed from step")
        launching.send(pids, signal.SIGCONT)
        assert first.wait().status == 1 and "in use by a living run" in first.text(), first.text()
        stopped = second.stop_after(5).step()
        # The first folder is behind the bucket now.
        third = case.start("first", **options)
        third.wait_text(f"resumed from step {stopped} ")
        case.assert_same_bits(third.stop_after(5), [])
        case.train("other", sets=SMALL)
        assert "holds another run" in case.train("other", status=2, **options).text()
        anew = case.train("first", status=2, arguments=["--start-anew"], **options)
        assert "does not move the checkpoints" in anew.text(), anew.text()


@pytest.mark.soak
def test_a_run_that_has_lost_its_lease_publishes_nothing(case):
    """Another run has taken the prefix and released it, while this one could not reach it."""
    with s3.serve(case.folder) as store:
        run = case.start(sets=[*SETS, *ENDLESS, "cluster.replicas=1"], env=store.environment)
        wait_until(store.steps, 60, run.text)
        store.rule = lambda _, path: 503 if path.endswith("/.lease") else None
        time.sleep(15)  # It counts on a renewal for 10 s.
        published = max(store.steps())
        store.delete("run/.lease")
        store.rule = lambda *_: None
        assert run.wait().status == 1 and "another run has used" in run.text(), run.text()
        assert max(store.steps()) == published, store.keys()


@pytest.mark.soak
def test_a_finished_run_finds_damage_in_its_last_checkpoint(case):
    sets = [*ONE, "train.steps=8", "checkpoint.every=4"]
    first = case.train(sets=sets)
    expected = first.summary()["weights_sha256"]
    (file,) = first.folder.glob("checkpoints/inc-*8/adam_v-00000.bin")
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    file.write_bytes(data)
    again = case.train(sets=sets)
    assert "resumed from step 4 " in again.text() and list(again.folder.glob("*/damaged-*8"))
    assert again.summary()["weights_sha256"] == expected


@pytest.mark.soak
def test_damage_rewinds_and_the_best_checkpoint(case):
    plain = case.train("plain", sets=[*SMALL, "train.steps=16"])
    with s3.serve(case.folder) as store:
        env, sets = store.environment, [*SETS, "checkpoint.keep=3"]
        case.train(sets=sets, env=env)
        flip_a_byte(store, "12/adam_v-00000.bin")
        sets += ["train.steps=16", "train.evaluate_batches=2", "checkpoint.keep_best=1"]
        run = case.train(sets=sets, env=env)
        assert_same_history(run, plain)
        assert store.steps(name="damaged-manifest") == [12] and "is damaged" in run.text()
        assert store.steps(name="validation_loss") == store.steps(), store.keys()
        assert teson(store, "generate", f"{s3.URL}/best", "--tokens", 5)
        sets.append("optimizer.learning_rate=1e-4")
        (step, *_) = store.steps()
        run = case.train(sets=sets, env=env, arguments=["--rewind", str(step)])
        assert resumed_from(run)[-1] == step and 16 in store.steps("run/before-rewind-1")


@pytest.mark.soak
def test_the_bucket_is_tried_and_released_before_the_queue(case):
    (programs := case.folder / "bin").mkdir()
    # It refuses the job, once the test has looked at the bucket.
    (programs / "sbatch").write_text(
        '#!/bin/sh\ncase "$1" in --version | --test-only) exit ;; esac\n'
        "touch asked; while [ -e asked ]; do sleep 0.1; done; exit 1\n"
    )
    (programs / "sbatch").chmod(0o755)
    with s3.serve(case.folder) as store:
        env = {**store.environment, "PATH": f"{programs}:{os.environ['PATH']}"}
        options = {"sets": SETS, "arguments": ["--nodes", "2"]}
        run = case.train(status=1, env={**env, "AWS_ACCESS_KEY_ID": s3.READER}, **options)
        assert "AccessDenied" in run.text() and not (case.folder / "asked").exists(), run.text()
        run = case.start(env=env, **options)
        wait_until((case.folder / "asked").exists, 60, run.text)
        keys = store.keys()
        (case.folder / "asked").unlink()
        run.wait()
        assert "run/run/index.json" in keys and "run/.lease" not in keys, keys


@pytest.mark.soak
def test_a_killed_uploader_is_replaced(case):
    with s3.serve(case.folder) as store:
        run = case.start(sets=[*SETS, *ENDLESS, "cluster.replicas=1"], env=store.environment)
        wait_until(store.steps, 60, run.text)
        for pid in descendants(run.process.pid):
            if (
                b"teson.training.prepare.server"
                in pathlib.Path(f"/proc/{pid}/cmdline").read_bytes()
            ):
                os.kill(pid, signal.SIGKILL)
        step = run.step()
        wait_until(lambda: max(store.steps(), default=0) > step, 60, run.text)
        assert max(store.steps()) <= run.stop_after(1).step() == max(store.steps()), run.text()
        assert "run/.lease" not in store.keys(), run.text()


@pytest.mark.soak
def test_a_sharded_script_resumes_from_the_last_whole_checkpoint(case):
    script = [SOURCE / "examples/launch/own_loop.py"]
    expected = launching.sha_of(launching.launch(case, "plain", script))
    with s3.serve(case.folder) as store:
        options = {"sets": [f"checkpoint.dir={s3.URL}"], "env": store.environment}
        for steps in (5, 9):
            words = ["--steps", steps, "--shards", 2]
            shutil.rmtree(launching.launch(case, "run", script, options=words, **options).folder)
        flip_a_byte(store, "09/script-00001.bin")
        again = launching.launch(case, "run", script, replicas=2, **options)
        assert launching.sha_of(again) == expected and resumed_from(again) == [5, 5], again.text()


@pytest.mark.soak
def test_corpora_and_models_come_from_the_bucket(case):
    with s3.serve(case.folder) as store:
        env, base = store.environment, f"s3://{s3.BUCKET}"
        (case.folder / "text").mkdir()
        for name in ("clusters", "health"):
            text = (SOURCE / f"docs/guides/{name}.md").read_bytes()
            (case.folder / f"text/{name}.txt").write_bytes(text)
            store.put(f"text/{name}.txt", text)
        store.put("text/other.md", b"not named by the pattern\n" * 100)
        plain = case.train("plain", sets=[*SMALL, "data.corpus=text"])
        run = case.train(sets=[*SETS, f"data.corpus={base}/text/*.txt"], env=env)
        assert_same_history(run, plain)
        missing = case.train("no", status=2, sets=[f"data.corpus={base}/none"], env=env)
        assert f"there is nothing at '{base}/none'" in missing.text(), missing.text()

        teson(store, "export", plain.folder, case.folder / "hf")
        for file in (case.folder / "hf").iterdir():
            store.put(f"hf/{file.name}", file.read_bytes())
        hashes = {
            case.train(
                f"from{number}", sets=[*SMALL, f"train.init_from={model}"], env=env
            ).summary()["weights_sha256"]
            for number, model in enumerate((plain.folder, s3.URL, f"{base}/hf"))
        }
        assert len(hashes) == 1, hashes
        words = ("--prompt", "The", "--tokens", 9)
        assert teson(store, "generate", s3.URL, *words) == teson(
            store, "generate", plain.folder, *words
        )
        program = (
            "import teson, torch, transformers as t;"
            "m = t.AutoModelForCausalLM.from_pretrained('hf');"
            "w = m.model.norm.weight.detach(); was = w.clone(); w.zero_();"
            f"print(teson.load('{s3.URL}', m), torch.equal(w, was))"
        )
        env = {**env, "PYTHONPATH": str(PACKAGE), "HF_HUB_OFFLINE": "1"}
        said = subprocess.check_output([PYTHON, "-c", program], env=env, cwd=case.folder, text=True)
        assert said == "12 True\n", said


@pytest.mark.soak
def test_a_lora_run_is_resumed_and_exported_without_any_local_file(case):
    with s3.serve(case.folder) as store:
        env = {**store.environment, "HF_HUB_OFFLINE": "1"}
        teson(store, "export", case.train("base", sets=SMALL).folder, case.folder / "hf")
        for file in (case.folder / "hf").iterdir():
            store.put(f"hf/{file.name}", file.read_bytes())
        lora = [*SMALL, "lora.rank=2", "cluster.replicas=1", f"train.init_from=s3://{s3.BUCKET}/hf"]
        plain = case.train("plain", sets=lora, env=env, seconds=300)
        first = case.train(sets=[*SETS, *lora, "train.steps=8"], env=env, seconds=300)
        shutil.rmtree(first.folder)
        again = case.train(sets=[*SETS, *lora], env=env, seconds=300)
        assert_same_history(again, plain)
        shutil.rmtree(again.folder)
        store.environment = env
        for name, run in (("from_bucket", s3.URL), ("from_disk", plain.folder)):
            teson(store, "export", run, case.folder / name, "--merge")
        exported = [
            case.folder / name / "model.safetensors" for name in ("from_bucket", "from_disk")
        ]
        assert exported[0].read_bytes() == exported[1].read_bytes()
        assert json.loads(exported[0].with_name("config.json").read_text())["hidden_size"] == 96


def traced(case, name, sets):
    """Bytes of checkpoints' arrays that each thread has read."""
    trace = case.folder / f"trace{len(case.runs)}"
    calls = "trace=read,pread64,readv,preadv,mmap"
    prefix = strace("-ff", "--seccomp-bpf", "-y", "-s", 0, "-e", calls, "-o", trace)
    run = case.train(name, sets=sets, prefix=prefix)
    read = collections.defaultdict(collections.Counter)
    for file in case.folder.glob(f"{trace.name}.*"):
        for path, count in re.findall(r"<(\S*inc-\S*\.bin)>.* = (\w+)$", file.read_text(), re.M):
            read["saved" if ".partial-" in path else "loaded"][file] += int(count)
    return run, {kind: sorted(counts.values()) for kind, counts in read.items()}


@pytest.mark.soak
def test_each_rank_reads_only_its_part(case):
    mesh = ["cluster.replicas=2", "cluster.shards=4", "cluster.share=weights", "batch.lanes=8"]
    sets = [*ONE, *mesh, "model.hidden=256", "model.feed_forward=2048", "batch.sequences=1"]
    sets += ["batch.sequence_length=8"]
    first = case.train(sets=[*sets, "train.steps=1"])
    weights = sum(path.stat().st_size for path in first.folder.glob("checkpoints/*/weights-*"))
    for name, more, arrays in (
        ("next", f"train.init_from={first.folder}", 1),
        ("run", "train.steps=2", 3),
    ):
        _, read = traced(case, name, [*sets, "train.steps=1", more])
        print(f"{name}: the weights are {weights} bytes; by thread: {read}")
        # The controller reads no more than a tokenizer.
        *others, least, _, _, _, _, _, _, _ = read["loaded"]
        assert sum(others) < weights / 100 < least, read
        assert 2 * arrays * weights * 0.99 < sum(read["loaded"]) < 2 * arrays * weights * 1.1, read
        assert len(read["saved"]) == 4 and max(read["saved"]) < 3 * weights / 4 * 1.1, read
    with s3.serve(case.folder) as store:
        options = {"env": store.environment}
        sets.append(f"checkpoint.dir={s3.URL}")
        case.train("remote", sets=[*sets, "train.steps=1"], **options)
        store.traffic.clear()
        case.train("remote", sets=[*sets, "train.steps=2"], **options)
        read = sum(size for verb, path, size in store.traffic if verb == "GET" and ".bin" in path)
        print(f"from the bucket: {read}")
        assert 2 * 3 * weights * 0.99 < read < 2 * 3 * weights * 1.1, read


@pytest.mark.soak
def test_every_checkpoint_is_validated_across_sessions_and_hosts(case):
    arguments, env = two_hosts(case)
    sets = [*SMALL, *ENDLESS, "checkpoint.every=3", "checkpoint.keep=1", "checkpoint.keep_best=2"]
    sets.append("train.evaluate_batches=16")
    stopped = case.start(sets=sets, arguments=arguments, env=env).stop_after(10).step()
    run = case.train(sets=[*sets, f"train.steps={stopped + 7}"], arguments=arguments, env=env)
    events = run.lines("events.jsonl")
    losses = {event["step"]: event["loss"] for event in events if event["kind"] == "evaluation"}
    assert set(losses) == {event["step"] for event in events if event["kind"] == "checkpoint"}
    kept = {int(path.name[-6:]) for path in run.folder.glob("checkpoints/inc-*")}
    # Audits keep one for a rollback.
    wanted = {*sorted(losses, key=losses.get)[:2], stopped + 7}
    assert kept >= wanted and len(kept - wanted) <= 1, (kept, losses)
