"""`teson train --hosts` through a real sshd, in network namespaces."""

import contextlib
import os
import shutil
import subprocess

import pytest
from borrowed import MODELS
from harness import wait_until
from interpreter import PYTHON, needs_python
from namespaces import Cluster

pytestmark = pytest.mark.slow

SERVER = """HostKey {folder}/host_key
AuthorizedKeysFile {folder}/key.pub
PidFile none
StrictModes no
UsePAM no
PermitRootLogin prohibit-password
"""
CLIENT = """#!/bin/sh
exec {ssh} -F none -i {folder}/key -oUserKnownHostsFile={folder}/known_hosts "$@"
"""
# sshd needs its folder in /run.
NODE = 'hostname "$0" && mount -t tmpfs none /run && mkdir /run/sshd && exec "$@"'


@contextlib.contextmanager
def ssh_servers(cluster, folder):
    """Yields the nodes' addresses. `folder` gets an `ssh` that uses only the test's own keys."""
    sshd, ssh = shutil.which("sshd") or shutil.which("/usr/sbin/sshd"), shutil.which("ssh")
    if not sshd or not ssh:
        pytest.skip("no sshd (Debian: openssh-server)")
    folder.mkdir()
    for name in ("host_key", "key"):
        subprocess.run(["ssh-keygen", "-qN", "", "-t", "ed25519", "-f", folder / name], check=True)
    (folder / "known_hosts").write_text("* " + (folder / "host_key.pub").read_text())
    (folder / "sshd_config").write_text(SERVER.format(folder=folder))
    (folder / "ssh").write_text(CLIENT.format(ssh=ssh, folder=folder))
    (folder / "ssh").chmod(0o755)
    log = folder / "log"
    log.touch()
    serve = [sshd, "-D", "-f", folder / "sshd_config", "-E", log]
    servers = [
        subprocess.Popen([*cluster.on(host), "unshare", "-um", "sh", "-c", NODE, host, *serve])
        for host in cluster.hosts
    ]
    try:
        listening = "Server listening on 0.0.0.0"
        wait_until(lambda: log.read_text().count(listening) == len(servers), 10, log.read_text)
        yield [f"10.97.54.{number + 2}" for number in range(len(servers))]
    finally:
        for server in servers:
            server.kill()
            server.wait()


def test_a_python_model_is_found_by_a_relative_path(case):
    needs_python()
    shutil.copy(MODELS, case.folder / "my model's.py")
    sets = [
        "train.steps=5",
        "optimizer.warmup_steps=0",
        'model.module="my model\'s.py:Net"',
        'model.loss="my model\'s.py:loss"',
        f"model.python={PYTHON}",
    ]
    tools = case.folder / "tools"
    with Cluster(2, case.folder) as cluster, ssh_servers(cluster, tools) as hosts:
        over_ssh = {
            "sets": sets,
            "prefix": cluster.on_near(),
            "env": {"PATH": f"{tools}:{os.environ['PATH']}"},
        }
        named = ["--hosts", ",".join(hosts), "--interface"]
        run = case.train(arguments=[*named, "line"], **over_ssh)
        wrong = case.train("wrong", status=2, arguments=[*named, "ib0", "--dry-run"], **over_ssh)
    assert "expected one of line, lo" in wrong.text(), wrong.text()
    assert (tools / "log").read_text().count("Accepted publickey") == 2
    placed = [line["host"] for line in run.lines("events.jsonl") if line["kind"] == "placed"]
    assert placed == cluster.hosts, run.text()
    plain = case.train("plain", sets=[*sets, "cluster.replicas=1"])
    assert run.summary()["weights_sha256"] == plain.summary()["weights_sha256"]
