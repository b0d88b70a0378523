# ctest: parallel
"""What users run into: one clear message each, an exit status that says whose fault it was, and nothing lost."""

import contextlib
import os
import resource
import shutil
import signal
import socket
import subprocess
import time
import unicodedata

import harness
from harness import main, wait_until

SETS = ["train.steps=20", "cluster.replicas=2"]


def refused(case, status, *words, **arguments):
    run = case.train(status=status, **arguments)
    text = run.text()
    missing = [word for word in words if word not in text]
    assert not missing, f"not in the message: {missing}\n{text[-1500:]}"
    return run


def teson(*arguments, cwd=None):
    done = subprocess.run([harness.TESON.absolute(), *arguments], stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace",
                          timeout=harness.HANG_SECONDS, cwd=cwd)
    return done.returncode, done.stdout + done.stderr


def free_port():
    """One below the ports that the kernel hands out, so that no other test gets it meanwhile."""
    with open("/proc/sys/net/ipv4/ip_local_port_range") as ports:
        lowest = int(ports.read().split()[0])
    for port in range(lowest - 1 - os.getpid() % 8192, 1024, -1):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port
    raise harness.Skip("no free port below the ephemeral ones")


@contextlib.contextmanager
def lighthouse(case, secret, port=0, job="tiny"):
    """Gives its address, which its first line names."""
    process = subprocess.Popen([harness.TESON, "lighthouse", "--job-bind", f"127.0.0.1:{port}", "--job", job, "--replicas", "2", "--heartbeat-ms", "1000",
                                "--record", case.folder / "lighthouse.record"], env={"TESON_JOB_SECRET": secret}, stdin=subprocess.DEVNULL,
                               stdout=subprocess.PIPE, text=True)
    try:
        line = process.stdout.readline()
        assert f"lighthouse for job '{job}' listening on: tcp:127.0.0.1:" in line, line
        yield line.split()[-1]
    finally:
        process.terminate()
        process.wait()


def an_unknown_key_is_named_with_its_place_and_the_nearest(case):
    config = case.folder / "bad.toml"
    config.write_text("[train]\nstpes = 10\n")
    refused(case, 2, "bad.toml:2:1", "stpes", "steps", config=config)
    refused(case, 2, "train.stpes", "train.steps", sets=["train.stpes=10"])


def a_missing_configuration_is_named(case):
    refused(case, 2, "missing.toml", config=case.folder / "missing.toml")


def a_run_folder_that_is_used_is_refused(case):
    run = case.start(sets=["train.steps=100000"])
    run.wait_step(2)
    refused(case, 1, "pid", str(run.process.pid), sets=["train.steps=100000"])
    refused(case, 1, f"pid {run.process.pid}, in '{run.folder}'", "checkpoint.dir of its own", name="second",
            sets=SETS + [f'checkpoint.dir="{run.folder}/checkpoints"'])
    assert run.process.poll() is None


def another_configuration_is_refused_and_the_difference_named(case):
    first = case.train(sets=SETS)
    refused(case, 2, "train.seed", "--start-anew", sets=SETS + ["train.seed=5"])
    assert first.summary()["steps"] == 20
    anew = case.train(sets=SETS + ["train.seed=5"], arguments=["--start-anew"])
    assert anew.summary()["steps"] == 20 and (anew.folder / "previous-1").is_dir()


def a_folder_that_cannot_be_written_is_named(case):
    blocked = case.folder / "file"
    blocked.write_text("in the way")
    refused(case, 2, "file", name="file", sets=SETS)


def names_with_spaces_and_other_scripts_work(case):
    text = case.folder / "Träume und Мир" / "größe 1.txt"
    text.parent.mkdir()
    sentences = "\f".join(f"the river number {i} runs to the sea by way of {i * 7 % 101} hills." * 20 for i in range(200))
    text.write_text(sentences)
    run = case.train(name="ein Lauf 跑", sets=SETS + [f'data.corpus=["{text.parent}"]'])
    assert run.summary()["status"] == "completed"


def bad_corpora_are_named(case):
    def corpus(name, data):
        path = case.folder / name
        path.write_bytes(data)
        return SETS + [f'data.corpus=["{path}"]']
    refused(case, 2, "empty.txt", name="empty", sets=corpus("empty.txt", b""))
    refused(case, 2, "binary.txt", name="binary", sets=corpus("binary.txt", b"text\0more" * 100))
    refused(case, 2, "latin.txt", "UTF-8", name="latin", sets=corpus("latin.txt", b"caf\xe9 " * 100))
    refused(case, 2, "tokens", name="small", sets=corpus("small.txt", b"too little text to fill a step\n"))
    refused(case, 2, "bad.jsonl", name="bad", sets=corpus("bad.jsonl", b'{"text": "fine"}\n{"text": \n'))
    refused(case, 2, "nowhere", name="nowhere", sets=SETS + ['data.corpus=["/nowhere/at/all"]'])


def a_port_in_use_is_named(case):
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        status, text = teson("lighthouse", "--bind", f"127.0.0.1:{port}")
        assert status == 1 and str(port) in text, (status, text)


def an_unreachable_lighthouse_is_told_and_one_ctrl_c_ends_at_once(case):
    run = case.start(sets=SETS + [f"cluster.lighthouse=tcp:127.0.0.1:{free_port()}"])
    told = "cannot reach the lighthouse at tcp:127.0.0.1:"
    wait_until(lambda: told in run.text(), 10, run.text)
    assert "connection refused" in run.text() and run.text().count(told) == 1, run.text()
    assert any(told in line.get("cause", "") for line in run.lines("events.jsonl")), run.lines("events.jsonl")
    run.process.send_signal(signal.SIGINT)
    assert run.wait().status == 130 and "before the first step" in run.summary()["reason"], run.text()


def a_lighthouse_may_come_later(case):
    port = free_port()
    run = case.start(sets=SETS + [f"cluster.lighthouse=tcp:127.0.0.1:{port}"], env={"TESON_JOB_SECRET": "a" * 64})
    wait_until(lambda: "cannot reach the lighthouse" in run.text(), 10, run.text)
    with lighthouse(case, "a" * 64, port):
        assert run.wait().status == 0, run.text()
    assert f"reached the lighthouse at tcp:127.0.0.1:{port}" in run.text(), run.text()
    assert (run.folder / "secret").read_text() == "a" * 64


def a_lighthouse_of_another_job_or_secret_ends_the_run(case):
    with lighthouse(case, "a" * 64) as address:
        sets = SETS + [f"cluster.lighthouse={address}"]
        refused(case, 2, "secret differs", name="secret", sets=sets, env={"TESON_JOB_SECRET": "b" * 64})
        run = refused(case, 2, "job id differs", name="job", sets=sets + ["run.name=other"], env={"TESON_JOB_SECRET": "a" * 64})
        assert [line["kind"] for line in run.lines("events.jsonl")] == ["started", "refused", "finished"], run.lines("events.jsonl")
        refused(case, 2, "64 hexadecimal digits", name="short", sets=sets, env={"TESON_JOB_SECRET": "b"})


def a_second_run_on_a_lighthouse_is_refused_and_the_first_goes_on(case):
    with lighthouse(case, "a" * 64) as address:
        shared = {"sets": ["train.steps=100000", "cluster.replicas=2", f"cluster.lighthouse={address}"], "env": {"TESON_JOB_SECRET": "a" * 64}}
        first = case.start(name="first", **shared)
        first.wait_step(2)
        refused(case, 2, "job 'tiny' is being run by", str(first.folder), f"pid {first.process.pid}", "another lighthouse", name="second", **shared)
        first.wait_step(first.step() + 10)
        assert [line for line in first.lines("events.jsonl") if line["kind"] == "failure"] == []
        # The same run gets in again, whatever became of its processes.
        first.signal_all(signal.SIGKILL)
        first.wait()
        again = case.start(name="first", **shared)
        again.wait_step(again.step() + 2)
        again.process.send_signal(signal.SIGINT)
        assert again.wait().status == 130, again.text()


def output_that_is_lost_is_a_failure(case):
    with open("/dev/full", "w") as full:
        def status(*arguments):
            done = subprocess.run([harness.TESON, *arguments], stdin=subprocess.DEVNULL, stdout=full, stderr=subprocess.PIPE, text=True, timeout=harness.HANG_SECONDS)
            assert "No space left" in done.stderr or "standard output" in done.stderr, (arguments, done.stderr)
            return done.returncode
        assert status("config") == status("--help") == status("config", "--markdown") == 1
        run = case.train(sets=SETS)
        assert status("generate", run.folder, "--prompt", "the ", "--tokens", "4") == 1
        sets = [word for each in SETS for word in ("--set", each)]
        assert status("train", harness.TINY, "--run-dir", run.folder, *sets) == 1


def words_that_lead_nowhere_are_refused(case):
    def said(expected, *arguments):
        status, text = teson(*arguments)
        assert status == 2 and expected in text, (arguments, status, text)
    said("there is no command 'trian'; the nearest is train", "trian", str(harness.TINY))
    said("excludes", "config", "--explain", "--set", "train.steps=3")
    said("no key or table", "config", "--explain", str(harness.TINY))
    said("expected above 0 to 1", "generate", ".", "--top-p", "0")
    said("--min-replicas: expected 1 to 100000, found 0", "lighthouse", "--min-replicas", "0")
    said("--inject kill:replica=7,step=3: there is no replica 7", "train", str(harness.TINY), "--inject", "kill:replica=7,step=3")
    status, text = teson("config", "--set", "train.steps=30", "--set", "batch.lanes=8", str(harness.TINY))
    assert status == 0 and "steps = 30\n" in text and "lanes = 8\n" in text, text


def shared_tokens_of_another_corpus_are_kept(case):
    shared = SETS + ["data.prepared=shared"]
    first = case.train("first", sets=shared)
    refused(case, 2, "shared", "a vocabulary of 512 tokens, and 400 are asked for", name="second", sets=shared + ["data.vocabulary=400"])
    # The name was relative to the folder that the run was started from.
    status, text = teson("generate", str(first.folder), "--prompt", "the ", "--tokens", "4", cwd="/")
    assert status == 0 and text.startswith("the "), (status, text)
    assert "has done its 20 steps" in case.train("first", sets=shared).text()
    # Damaged, it is no less somebody's.
    tokenizer = case.folder / "shared" / "tokenizer.json"
    tokenizer.write_bytes(tokenizer.read_bytes()[:-1])
    config = ["prepare", str(harness.TINY), "--set", "data.prepared=shared"]
    status, text = teson(*config, "--set", "data.vocabulary=400", cwd=case.folder)
    assert status == 2 and "tokenizer.json" in text and "400 are asked for" in text, (status, text)
    status, text = teson(*config, cwd=case.folder)
    assert status == 0 and "tokenizer.json" in text, (status, text)
    # A model needs nothing but its checkpoint.
    shutil.rmtree(case.folder / "shared")
    status, text = teson("generate", str(first.folder), "--prompt", "the ", "--tokens", "4")
    assert status == 0 and text.startswith("the "), (status, text)


def damaged_tokens_end_the_run_and_are_made_again(case):
    text = case.folder / "text.txt"
    documents = [f"the river number {i} runs to the sea by way of {i * 7 % 101} hills." * 20 for i in range(200)]
    text.write_text("\f".join(documents))
    sets = SETS + ["checkpoint.every=10", f"data.corpus={text}"]
    run = case.train(sets=sets)
    weights = run.summary()["weights_sha256"]
    shutil.rmtree(max((run.folder / "checkpoints").iterdir()))
    shard = run.folder / "data" / "train-00000.tokens"
    with shard.open("r+b") as file:
        file.seek(30000)
        byte = file.read(1)
        file.seek(30000)
        file.write(bytes([byte[0] ^ 0x41]))
    run = case.start(sets=sets).wait(30)
    assert run.status == 1, (run.status, run.text())
    told = [line for line in run.text().splitlines() if str(shard) in line and "block 1 of 1" in line and "teson prepare" in line]
    assert told and len(run.summary()["failures"]) <= 4, run.text()
    status, said = teson("prepare", str(run.folder / "config.toml"))
    assert status == 0 and "block 1 of 1" in said, (status, said)
    again = case.train(sets=sets)
    assert "resumed from step 10" in again.text() and again.summary()["weights_sha256"] == weights, again.text()
    # In another order the text has the same tokenizer, and other tokens.
    text.write_text("\f".join(reversed(documents)))
    shutil.rmtree(run.folder / "data")
    shutil.rmtree(max((run.folder / "checkpoints").iterdir()))
    refused(case, 2, "was trained on other tokens than", sets=sets)


def what_is_left_out_of_a_corpus_is_told(case):
    folder = case.folder / "corpus"
    folder.mkdir()
    (folder / "a.txt").write_text("\f".join(f"word{i} and word{i + 1}" * 9 for i in range(200)))
    (folder / "b.txt").write_text("word7 and word8" * 9)
    (folder / "scan.pdf").write_text("no text")
    sets = SETS + [f'data.corpus=["{folder}"]', "data.vocabulary=100000", "data.keep_duplicates=false"]
    run = case.train(sets=sets)
    assert "corpus: 2 files taken, 1 skipped that is no text by name, such as '" + str(folder / "scan.pdf") in run.text(), run.text()
    assert "corpus: 1 document left out, the same as an earlier one" in run.text(), run.text()
    assert "tokens, not the 100000 of data.vocabulary: the training text has nothing left to merge" in run.text(), run.text()
    copy = shutil.copy(folder / "a.txt", case.folder / "copy.txt")
    refused(case, 2, "entry 2 of the corpus has 0 training tokens", "an entry before it has, too", name="mixture",
            sets=SETS + [f'data.corpus=["{folder} weight=1", "{copy} weight=1"]', "data.keep_duplicates=false"])


def a_full_disk_is_named(case):
    small = case.folder / "small"
    small.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", small], capture_output=True).returncode != 0:
        raise harness.Skip("cannot mount a small file system here")
    try:
        refused(case, 1, "space", name="small/run", sets=SETS)
    finally:
        subprocess.run(["umount", "-l", small], check=False)


def what_will_not_fit_or_stand_idle_is_told_before_the_run(case):
    small = case.folder / "small"
    small.mkdir()
    # A checkpoint of the quarter of a million parameters of "tiny" takes 3 MB.
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=11m", "tmpfs", small], capture_output=True).returncode != 0:
        raise harness.Skip("cannot mount a small file system here")
    try:
        run = refused(case, 0, "checkpoint.keep = 4 and the one being written do not fit", "or set checkpoint.keep = 1",
                      "batch.lanes = 4 are dealt to 3 replicas in parts of up to 2: 1 of them is idle", "cluster.replicas = 2 is as fast", "batch.lanes = 6",
                      "the oldest are removed before the next is written",
                      sets=["train.steps=25", "cluster.replicas=3", "batch.lanes=4", "checkpoint.every=5", "checkpoint.keep=4",
                            f'checkpoint.dir="{small}"'])
        assert "no checkpoint of step" not in run.text(), run.text()
        assert [int(path.name[-3:]) for path in sorted(small.glob("inc-*"))] == [15, 20, 25], list(small.iterdir())
        refused(case, 1, "none can be written. Free 0.0", "no room for a checkpoint of 5 MB", "free at least", name="second",
                sets=SETS + [f'checkpoint.dir="{small}/second"'])
    finally:
        subprocess.run(["umount", "-l", small], check=False)


def too_few_descriptors_are_named(case):
    if harness.SANITIZED:
        raise harness.Skip("the sanitizer needs descriptors itself")

    def limit():
        resource.setrlimit(resource.RLIMIT_NOFILE, (12, 12))
    done = subprocess.run([harness.TESON, "train", harness.TINY, "--run-dir", case.folder / "few"], preexec_fn=limit,
                          stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=harness.HANG_SECONDS)
    assert done.returncode == 1 and "up to 72 open files, and 12 are allowed" in done.stderr, (done.returncode, done.stderr[-1000:])
    assert not (case.folder / "few").exists()


def a_tmp_that_cannot_be_written_is_told_with_the_way_out(case):
    script = """mount --bind /tmp /tmp && mount --bind "$0" "$0" && mount -o remount,bind,ro /tmp || exit 77
exec "$@"
"""
    command = [harness.TESON.absolute(), "train", harness.TINY, "--run-dir", case.folder / "run"]
    env = {name: value for name, value in os.environ.items() if name not in ("XDG_RUNTIME_DIR", "TMPDIR")}
    done = subprocess.run(["unshare", "-m", "sh", "-c", script, case.folder, *command], stdin=subprocess.DEVNULL, capture_output=True,
                          text=True, timeout=harness.HANG_SECONDS, env=env)
    if done.returncode == 77 or done.stderr.startswith("unshare:"):
        raise harness.Skip("cannot make /tmp read-only for one process here")
    assert done.returncode == 1 and "set XDG_RUNTIME_DIR" in done.stderr, (done.returncode, done.stderr)


def output_that_is_no_terminal_has_plain_lines(case):
    run = case.train(sets=SETS)
    assert "\x1b" not in run.text() and "\r" not in run.text()


def a_quorum_id_file_that_holds_something_else_is_named(case):
    path = case.folder / "id"
    path.write_text("seven")
    status, text = teson("lighthouse", "--bind", "127.0.0.1:0", "--quorum-id-file", path)
    assert status == 2 and str(path) in text, (status, text)
    assert path.read_text() == "seven"


def a_lighthouse_that_others_could_reach_needs_a_secret(case):
    done = subprocess.run([harness.TESON, "lighthouse", "--job-bind", "tcp:0.0.0.0:0", "--record", case.folder / "record"],
                          stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=harness.HANG_SECONDS)
    assert done.returncode != 0 and "secret" in done.stderr, done.stderr


def generate_continues_a_text(case):
    run = case.train(sets=SETS)
    status, text = teson("generate", str(run.folder), "--prompt", "the ", "--tokens", "12", "--temperature", "0")
    assert status == 0 and text.startswith("the ") and len(text) > 8, (status, text)
    assert teson("generate", str(run.folder), "--prompt", "the ", "--tokens", "12", "--temperature", "0")[1] == text
    status, text = teson("generate", str(case.folder))
    assert status == 2 and "checkpoint" in text, (status, text)
    # At this temperature the bytes come as they like: the text is valid UTF-8 all the same, and harmless.
    done = subprocess.run([harness.TESON, "generate", run.folder, "--prompt", "¿Qué", "--tokens", "60", "--temperature", "10", "--top-p", "1"],
                          stdin=subprocess.DEVNULL, capture_output=True, timeout=harness.HANG_SECONDS)
    text = done.stdout.decode()
    assert done.returncode == 0 and text.startswith("¿Qué") and "\ufffd" in text, (done.returncode, text)
    assert not [letter for letter in text if unicodedata.category(letter) == "Cc" and letter not in "\n\t"], text


def generated_text_comes_as_it_is_made(case):
    run = case.train(sets=SETS)
    # Far beyond the context, and for minutes unless it ends with its reader.
    running = subprocess.Popen([harness.TESON, "generate", run.folder, "--prompt", "the " * 400, "--tokens", "100000", "--temperature", "0"],
                               stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    text = b""
    while len(text) < 4000:
        part = os.read(running.stdout.fileno(), 4096)
        assert part, (text, running.stderr.read())
        text += part
    assert running.poll() is None and text.startswith(b"the the "), text
    running.stdout.close()
    status = running.wait(timeout=harness.HANG_SECONDS)
    message = running.stderr.read().decode()
    assert status == 1 and "only the end of it counts" in message, (status, message)


def generate_finds_checkpoints_that_lie_elsewhere(case):
    elsewhere = case.folder / "elsewhere"
    run = case.train(sets=SETS + [f'checkpoint.dir="{elsewhere}"'])
    status, text = teson("generate", str(run.folder), "--prompt", "the ", "--tokens", "4")
    assert status == 0 and text.startswith("the "), (status, text)
    newest = sorted(elsewhere.iterdir())[-1]
    (newest / "manifest.json").write_text("{")
    status, text = teson("generate", str(newest), "--prompt", "the ", "--tokens", "4")
    assert status == 1 and "manifest.json" in text, (status, text)


def elastic_mode_drops_what_a_dead_group_was_computing(case):
    run = case.train(sets=["train.steps=60", "cluster.replicas=2", 'train.mode="elastic"'], inject=["kill:replica=1,step=10"])
    summary = run.summary()
    assert summary["status"] == "completed" and len(summary["failures"]) == 1, summary
    assert summary["samples_used"] < summary["samples_planned"], summary
    alone = [line for line in run.lines("metrics.jsonl") if line["replicas"] == 1]
    assert alone, "no step was committed by the survivor alone"


def in_its_place(path, make):
    """Puts something else in a file's place; the file comes back."""
    class Place:
        def __enter__(self):
            path.rename(str(path) + ".kept")
            make(path)
        def __exit__(self, *_):
            path.rmdir() if path.is_dir() else path.unlink()
            os.rename(str(path) + ".kept", path)
    return Place()


def whatever_stands_in_a_files_place_is_named_at_once(case):
    run = case.train(sets=SETS)
    (run.folder / "summary.json").unlink()
    shard = next((run.folder / "data").glob("train-*.tokens"))
    for make in (os.mkfifo, os.mkdir):
        for name in ("config.toml", "metrics.jsonl", "ledger.jsonl", "events.jsonl"):
            with in_its_place(run.folder / name, make):
                refused(case, 2, name, sets=SETS, seconds=10)
    with in_its_place(run.folder / "secret", os.mkdir):
        refused(case, 2, "secret", "a folder is in its place", sets=SETS, seconds=10)
    with in_its_place(shard, os.mkdir):
        refused(case, 2, shard.name, "a folder is in its place", sets=SETS, seconds=10)
    os.mkfifo(run.folder / "summary.json")
    assert case.train(sets=SETS).summary()["steps"] == 20


def a_configuration_may_come_from_a_pipe(case):
    done = subprocess.run([harness.TESON, "config", "/dev/stdin"], input="[train]\nsteps = 7\n", capture_output=True, text=True, timeout=harness.HANG_SECONDS)
    assert done.returncode == 0 and "steps = 7" in done.stdout, (done.returncode, done.stderr)
    for number in (signal.SIGINT, signal.SIGTERM):
        waiting = subprocess.Popen([harness.TESON, "train", "/dev/stdin"], stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, cwd=case.folder)
        time.sleep(0.3)
        waiting.send_signal(number)
        assert waiting.wait(harness.HANG_SECONDS) == -number


def damaged_lines_of_the_records_are_told_and_kept_and_the_run_goes_on(case):
    run = case.train(sets=SETS)
    (run.folder / "summary.json").unlink()
    names = ("metrics.jsonl", "events.jsonl", "ledger.jsonl")
    for name in names:
        lines = (run.folder / name).read_text().splitlines()
        (run.folder / name).write_text("\n".join(lines[:4] + ["rubbish"] + lines[5:]) + "\n")
    # Without its line of the ledger a step is not accounted for.
    again = refused(case, 0, *(f"{name}:5" for name in names), "the ledger accounts for", "steps 5 to 5", sets=SETS)
    assert again.summary()["samples_used"] < again.summary()["samples_planned"]
    for name in names:
        assert (run.folder / f"damaged-{name}").read_text() == "rubbish\n"
        assert len(again.lines(name)) == len((run.folder / name).read_text().splitlines())


def a_damaged_record_of_the_lighthouse_ends_the_run_at_once(case):
    run = case.train(sets=SETS)
    (run.folder / "summary.json").unlink()
    (run.folder / "lighthouse.record").write_bytes(b"rubbish" * 1000)
    again = refused(case, 1, "lighthouse.record", "remove it", sets=SETS, seconds=10)
    assert again.text().count("lighthouse.record") <= 2, again.text()


def limits_of_the_shell_are_named(case):
    if harness.SANITIZED:
        raise harness.Skip("the sanitizer needs descriptors, and memory, itself")

    def start(what, value):
        done = subprocess.run([harness.TESON, "train", harness.TINY, "--run-dir", case.folder / "limits"],
                              preexec_fn=lambda: resource.setrlimit(what, (value, value)), stdin=subprocess.DEVNULL,
                              capture_output=True, text=True, timeout=harness.HANG_SECONDS)
        assert done.returncode == 1, (done.returncode, done.stderr[-2000:])
        return done.stderr
    text = start(resource.RLIMIT_NOFILE, 6)
    assert "living job" not in text and "ulimit -n" in text, text
    for megabytes in (200, 320):
        text = start(resource.RLIMIT_AS, megabytes << 20)
        assert "ulimit -v" in text and len([line for line in text.splitlines() if line.startswith("teson:")]) == 1, text


def a_run_folder_that_cannot_be_named_is_refused(case):
    status, text = teson("train", str(harness.TINY), "--run-dir", "")
    assert status == 2 and "--run-dir" in text, (status, text)
    long = case.folder.joinpath(*["d" * 200] * 6)
    status, text = teson("train", str(harness.TINY), "--run-dir", str(long))
    assert status == 2 and "run.dir" in text and not long.exists(), (status, text[-500:])
    (case.folder / "loop").symlink_to("loop")
    status, text = teson("train", str(harness.TINY), "--run-dir", str(case.folder / "loop"))
    assert status == 2 and "loop" in text, (status, text[-500:])


def machines_that_can_never_train_are_refused_at_once(case):
    for arguments, expected in [(["--hosts", "a,-oProxyCommand=x"], "-oProxyCommand=x"), (["--hosts", "a/b"], "a/b"),
                                (["--hosts", "a,b", "--nodes", "3"], "--nodes 3"), (["--listen", "tcp:10.0.0.1:0"], "--nodes"),
                                (["--from-here"], "--nodes"), (["--from-here", "--hosts", "a"], "--from-here"),
                                (["--hosts", "a", "--listen", "tcp:0.0.0.0:0"], "0.0.0.0"),
                                (["--hosts", ",".join("abcdefgh"), "--set", "batch.lanes=4"], "batch.lanes")]:
        run = case.train("run", status=2, arguments=arguments)
        assert expected in run.text(), (arguments, run.text())
        assert not run.folder.exists(), arguments


main(whatever_stands_in_a_files_place_is_named_at_once, a_configuration_may_come_from_a_pipe,
     damaged_lines_of_the_records_are_told_and_kept_and_the_run_goes_on, a_damaged_record_of_the_lighthouse_ends_the_run_at_once,
     limits_of_the_shell_are_named, a_run_folder_that_cannot_be_named_is_refused,
     an_unreachable_lighthouse_is_told_and_one_ctrl_c_ends_at_once, a_lighthouse_may_come_later,
     a_lighthouse_of_another_job_or_secret_ends_the_run, a_second_run_on_a_lighthouse_is_refused_and_the_first_goes_on, output_that_is_lost_is_a_failure, words_that_lead_nowhere_are_refused,
     shared_tokens_of_another_corpus_are_kept, what_is_left_out_of_a_corpus_is_told,
     an_unknown_key_is_named_with_its_place_and_the_nearest, a_missing_configuration_is_named, a_run_folder_that_is_used_is_refused,
     another_configuration_is_refused_and_the_difference_named, a_folder_that_cannot_be_written_is_named,
     names_with_spaces_and_other_scripts_work, bad_corpora_are_named, a_port_in_use_is_named, a_full_disk_is_named,
     what_will_not_fit_or_stand_idle_is_told_before_the_run, too_few_descriptors_are_named, output_that_is_no_terminal_has_plain_lines,
     a_quorum_id_file_that_holds_something_else_is_named,
     damaged_tokens_end_the_run_and_are_made_again, a_tmp_that_cannot_be_written_is_told_with_the_way_out,
     a_lighthouse_that_others_could_reach_needs_a_secret, generate_continues_a_text, generated_text_comes_as_it_is_made, generate_finds_checkpoints_that_lie_elsewhere,
     elastic_mode_drops_what_a_dead_group_was_computing, machines_that_can_never_train_are_refused_at_once)
