"""Models by name: the real `huggingface_hub` against a Hub of the test's own, on loopback."""

import contextlib
import hashlib
import http.server
import json
import shutil
import signal
import threading

import harness
import pytest
from harness import TESON
from namespaces import Cluster
from preparing import job, need, says, teson, turns, write_lines
from slurm import Slurm

pytestmark = pytest.mark.slow

need("huggingface_hub")
FIRST, SECOND, TOKEN = "1" * 40, "2" * 40, "hf_secret_of_the_test"
TEMPLATE = "{% for m in messages %}{{ m.content + eos_token }}{% endfor %}"
SHORT = {"batch.sequence_length": 16, "train.steps": 1}


class Hub(http.server.BaseHTTPRequestHandler):
    """One gated model, acme/tiny. Like the real Hub, it answers 401 for unknown names."""

    def do_GET(self):
        hub, path = self.server, self.path.partition("?")[0]
        hub.asked.append(path)
        hub.awake.wait()
        if "/acme/tiny" not in path:
            return self.answer(401, **{"X-Error-Code": "RepoNotFound"})
        verb, revision, name = [*path.partition("/acme/tiny/")[2].split("/"), "", ""][:3]
        commit = hub.main if revision in ("", "main") else revision
        if commit not in (FIRST, SECOND):
            return self.answer(404, **{"X-Error-Code": "RevisionNotFound"})
        tags = {name: hashlib.sha1(data).hexdigest() for name, data in hub.files.items()}
        if verb == "resolve":
            if self.headers["Authorization"] != f"Bearer {TOKEN}":
                return self.answer(401, **{"X-Error-Code": "GatedRepo"})
            return self.answer(200, hub.files[name], ETag=tags[name], **{"X-Repo-Commit": commit})
        tree = [
            {"type": "file", "path": n, "size": len(hub.files[n]), "oid": tags[n]} for n in tags
        ]
        info = {"id": "acme/tiny", "sha": commit, "siblings": [{"rfilename": n} for n in tags]}
        return self.answer(200, json.dumps(tree if verb == "tree" else info).encode())

    do_HEAD = do_GET

    def answer(self, status, body=b"", **headers):
        with contextlib.suppress(ConnectionError):
            self.send_response(status)
            for name, value in {**headers, "Content-Length": len(body)}.items():
                self.send_header(name, str(value))
            self.end_headers()
            self.wfile.write(body if self.command == "GET" else b"")

    def log_message(self, *_):
        pass


def start_hub(case):
    teson(case, "train", job(case, SHORT), "--run-dir", "first")
    teson(case, "export", "first", "model")
    hub = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Hub)
    hub.files = {path.name: path.read_bytes() for path in (case.folder / "model").iterdir()}
    hub.files["pytorch_model.bin"] = b"not to be downloaded"
    hub.main, hub.asked, hub.awake = FIRST, [], threading.Event()
    hub.awake.set()
    threading.Thread(target=hub.serve_forever, daemon=True).start()
    return hub, {
        "HF_ENDPOINT": f"http://127.0.0.1:{hub.server_port}",
        "HF_HOME": str(case.folder / "cache"),
        "HF_HUB_CACHE": str(case.folder / "cache/hub"),
        "HF_HUB_OFFLINE": "0",
        "HF_HUB_ETAG_TIMEOUT": "10",  # The user's own value is meant for the real Hub.
        "HF_TOKEN": TOKEN,
        "no_proxy": "127.0.0.1",
    }


def test_a_run_records_the_revision_and_resumes_with_it(case):
    hub, env = start_hub(case)
    path = job(case, {**SHORT, "train.init_from": "acme/tiny"})

    def train(name, *words, **options):
        return teson(case, "train", path, "--run-dir", name, *words, **{"env": env, **options})

    def weights(name):
        return json.loads((case.folder / name / "summary.json").read_text())["weights_sha256"]

    teson(case, "prepare", path, env=env)
    assert not any(name.endswith(".safetensors") for name in hub.asked), hub.asked
    assert TOKEN not in train("run").stderr
    hub.main, count = SECOND, len(hub.asked)
    train("offline", "--steps", 2, env={**env, "HF_HUB_OFFLINE": "1"})
    train("folder", "--steps", 2, "--set", "train.init_from=model")
    assert weights("offline") == weights("folder")
    shutil.rmtree(case.folder / "cache")
    says(train("run", "--steps", 2).stderr, "resumed from step 1")
    assert len(hub.asked) == count, hub.asked[count:]

    shutil.rmtree(case.folder / "run/checkpoints")
    train("run", "--steps", 2)
    assert weights("run") == weights("folder")
    assert f"/acme/tiny/resolve/{FIRST}/model.safetensors" in hub.asked[count:], hub.asked
    assert not any(SECOND in name or name.endswith(".bin") for name in hub.asked), hub.asked
    says((case.folder / "run/config.toml").read_text(), '"acme/tiny"', f'revision = "{FIRST}"')
    says(train("run", "--set", f"train.init_revision={SECOND}", status=2).stderr, "init_revision")
    train("own", "--set", "train.init_from=", "--set", "data.tokenizer=acme/tiny")
    says((case.folder / "own/config.toml").read_text(), f'tokenizer_revision = "{SECOND}"')
    files = [file for file in (case.folder / "run").rglob("*") if file.is_file()]
    assert not any(TOKEN.encode() in file.read_bytes() for file in files)


def fine_tuning_job(case):
    """Returns the Hub, the options of a run with it and of one from its cache, and a first run."""
    hub, env = start_hub(case)
    hub.files["chat_template.jinja"] = TEMPLATE.encode()
    corpus = write_lines(case.folder / "a.jsonl", [turns(f"q{i}", "a") for i in range(40)])
    settings = {"train.init_from": "acme/tiny", "data.corpus": corpus, "train.epochs": 1}
    path = job(case, {**SHORT, **settings, "batch.lanes": 2, "cluster.replicas": 2})
    online = {"config": path, "program": TESON, "env": env}
    return (
        hub,
        online,
        {**online, "env": {**env, "HF_HUB_OFFLINE": "1"}},
        case.train("here", **online),
    )


def test_hosts_without_a_shared_folder_get_model_and_template(case):
    hub, online, offline, here = fine_tuning_job(case)
    with Cluster(2, case.folder, apart=case.folder / "apart") as cluster:
        offline["env"]["TESON_SSH"] = str(cluster.ssh)
        offline.update(arguments=["--hosts", ",".join(cluster.hosts)], prefix=cluster.on_near())
        run = case.train("apart", **offline)
        assert run.summary()["weights_sha256"] == here.summary()["weights_sha256"]
        teson(case, "export", "apart", "out")
        says((case.folder / "out/tokenizer_config.json").read_text(), TEMPLATE)

        # The first machine loses its folder, and the branch moves: the hosts' checkpoints stay.
        for entry in run.folder.iterdir():
            shutil.rmtree(entry) if entry.is_dir() and not entry.is_symlink() else entry.unlink()
        hub.main = SECOND
        case.train("newer", **online)
        moved = case.start("apart", **offline)
        harness.wait_until(lambda: "another revision" in moved.text(), 60, moved.text)
        moved.process.send_signal(signal.SIGINT)
        moved.wait()
        (run.folder / "config.toml").unlink()
        sets = [f"train.init_revision={FIRST}", "train.epochs=2"]
        says(case.train("apart", sets=sets, **offline).text(), f"from step {here.step()}")


def test_a_slurm_job_fine_tunes_from_the_cache(case):
    _, _, offline, here = fine_tuning_job(case)
    with Slurm(2, case.folder) as slurm:
        offline["env"] = {**slurm.environment(), **offline["env"]}
        run = case.train("nodes", arguments=["--nodes", "2"], prefix=slurm.prefix, **offline)
    assert run.summary()["weights_sha256"] == here.summary()["weights_sha256"]


def test_shards_follow_the_index_and_a_silent_hub_is_not_waited_for(case):
    hub, env = start_hub(case)
    weights = hub.files["part-1.safetensors"] = hub.files.pop("model.safetensors")
    header = json.loads(weights[8 : 8 + int.from_bytes(weights[:8], "little")])
    shards = {name: "part-1.safetensors" for name in header if name != "__metadata__"}
    hub.files["model.safetensors.index.json"] = json.dumps({"weight_map": shards}).encode()
    path = job(case, {**SHORT, "train.init_from": "acme/tiny", "train.init_revision": FIRST})
    teson(case, "train", path, "--run-dir", "online", env=env)
    hub.awake.clear()
    teson(case, "train", path, "--run-dir", "silent", env={**env, "HF_HUB_ETAG_TIMEOUT": "1"})
    (cached,) = case.folder.glob("**/snapshots/*/part-1.safetensors")
    cached.unlink()
    part = teson(case, "train", path, env={**env, "HF_HUB_ETAG_TIMEOUT": "1"}, status=2)
    says(part.stderr, "the Hub does not answer")


def test_what_cannot_be_downloaded_is_explained(case):
    hub, env = start_hub(case)
    hub.files["config.json"] = json.dumps(
        {**json.loads(hub.files["config.json"]), "quantization_config": {"bits": 4}}
    ).encode()
    for settings, variables, *parts in [
        ({}, {"HF_HUB_OFFLINE": "1"}, "not in the cache", "HF_HUB_OFFLINE"),
        ({}, {"HF_TOKEN": ""}, "gated", "HF_TOKEN"),
        ({"train.init_from": "acme/other"}, {}, "'acme/other'", "no such model"),
        ({"train.init_revision": "v9"}, {}, "no revision 'v9'"),
        ({"train.init_from": "first/typo"}, {}, "there is no", "first/typo"),
        ({}, {}, "quantization_config"),
    ]:
        path = job(case, {**SHORT, "train.init_from": "acme/tiny", **settings})
        says(teson(case, "train", path, env={**env, **variables}, status=2).stderr, *parts)
    assert not any("typo" in name or "safetensors" in name for name in hub.asked), hub.asked

    hub.awake.clear()
    hub.asked.clear()
    run = case.start(config=path, env=env, program=TESON)
    harness.wait_until(lambda: hub.asked, 60, run.text)
    run.process.send_signal(signal.SIGINT)
    assert run.wait().status == 130, run.text()


def test_generate_downloads_weights_once_and_only_those_that_it_can_use(case):
    need("transformers")
    hub, env = start_hub(case)
    usable = hub.files["config.json"]
    hub.files["config.json"] = json.dumps({"model_type": "bert"}).encode()
    says(teson(case, "generate", "acme/tiny", env=env, status=2).stderr, "encoder-only")
    assert not any("safetensors" in name for name in hub.asked), hub.asked

    hub.main, hub.files["config.json"] = SECOND, usable
    expected = teson(case, "generate", "model").stdout
    assert teson(case, "generate", "acme/tiny", env=env).stdout == expected
    hub.asked.clear()
    assert teson(case, "generate", "acme/tiny", env=env).stdout == expected
    assert not any("safetensors" in name for name in hub.asked), hub.asked
