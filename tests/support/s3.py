"""A real S3 server on loopback (SeaweedFS), behind a gate that a test can make fail or stall."""

from __future__ import annotations

import contextlib
import http.client
import http.server
import json
import os
import pathlib
import shutil
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator

from harness import SOURCE, Skip, wait_until

BUCKET = "models"
URL = f"s3://{BUCKET}/run"
SECRET, READER = "the-secret-key", "reader"
WRITERS = ("writer", "second", "third")
# It gets the method and the path, and may wait. A status that it returns is the answer.
Rule = Callable[[str, str], "int | None"]


def _request(port: int, method: str, path: str, body=None, headers=None):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=600)) as server:
        server.request(method, path, body, headers or {})
        answer = server.getresponse()
        return answer, answer.read()


class _Gate(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def relay(self) -> None:
        store = self.server.store
        body = self.rfile.read(length := int(self.headers.get("Content-Length", 0)))
        if len(body) < length:
            return
        is_expired = any(f"={key}/" in self.headers["Authorization"] for key in store.expired)
        if status := 400 if is_expired else store.rule(self.command, self.path):
            code = b"ExpiredToken" if is_expired else b"SlowDown"
            data = b"<Error><Code>%s</Code></Error>" % code
            headers = [("Content-Length", str(len(data)))]
        else:
            answer, data = _request(store.s3_port, self.command, self.path, body, self.headers)
            status = answer.status
            headers = [each for each in answer.getheaders() if each[0] != "Transfer-Encoding"]
            if answer.getheader("Content-Length") is None:
                headers.append(("Content-Length", str(len(data))))
        store.traffic.append((self.command, self.path, len(body) + len(data)))
        self.send_response_only(status)
        for name, value in headers:
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(data)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = relay


class Store:
    """Tests look into the bucket through SeaweedFS's own file API, and not through S3."""

    def __init__(self, s3_port: int, filer_port: int, folder: pathlib.Path) -> None:
        self.s3_port, self._filer_port = s3_port, filer_port
        self.rule: Rule = lambda *_: None
        self.expired: tuple[str, ...] = ()  # keys
        self.traffic: list[tuple[str, str, int]] = []
        self.gate = http.server.ThreadingHTTPServer(("127.0.0.1", 0), _Gate)
        self.gate.store, self.gate.handle_error = self, lambda *_: None  # clients get killed
        endpoint = f"http://127.0.0.1:{self.gate.server_port}"
        self.environment = {
            "AWS_ENDPOINT_URL": endpoint,
            "AWS_ENDPOINT_URL_S3": endpoint,
            "AWS_ENDPOINT": endpoint,
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": "writer",
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_METADATA_ENDPOINT": endpoint,
            "NO_PROXY": "127.0.0.1",
            "no_proxy": "127.0.0.1",
            "XDG_CACHE_HOME": str(folder / "cache"),
        }

    def _filer(self, method: str, key: str, body: bytes | None = None):
        path, accept = f"/buckets/{BUCKET}/{key}", {"Accept": "application/json"}
        return _request(self._filer_port, method, path, body, accept)

    def is_ready(self) -> bool:
        with contextlib.suppress(OSError):
            self._filer("POST", "")
            is_up = _request(self.s3_port, "GET", "/healthz")[0].status == 200
            return is_up and self._filer("PUT", "ready", b"x" * 4096)[0].status < 300
        return False

    def put(self, key: str, data: bytes) -> None:
        assert self._filer("PUT", key, data)[0].status < 300

    def delete(self, key: str) -> None:
        assert self._filer("DELETE", key)[0].status < 300

    def get(self, key: str) -> bytes:
        return self._filer("GET", key)[1]

    def keys(self, folder: str = "run") -> list[str]:
        answer, data = self._filer("GET", f"{folder}/?limit=10000")
        found = []
        for entry in (answer.status == 200 and json.loads(data)["Entries"]) or []:
            key = f"{folder}/{entry['FullPath'].rpartition('/')[2]}"
            found += self.keys(key) if entry["Mode"] >> 31 else [key]
        return found

    def steps(self, folder: str = "run", name: str = "manifest.json") -> list[int]:
        """Of the checkpoints' folders that have a file whose name starts so."""
        parts = [key[len(folder) + 1 :].split("/") for key in self.keys(folder)]
        return sorted({int(p[0][-12:]) for p in parts if "inc-" in p[0] and p[1].startswith(name)})


def _free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        taken = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [each.getsockname()[1] for each in taken]


@contextlib.contextmanager
def serve(folder: pathlib.Path) -> Iterator[Store]:
    places = f"{SOURCE / 'build/seaweedfs/bin'}:{os.environ['PATH']}"
    if not (weed := shutil.which("weed", path=places)):
        raise Skip("there is no S3 server; tools/setup --s3 installs SeaweedFS")
    (data := folder / "s3").mkdir()
    rights = {name: ["Read", "List", "Write"] for name in WRITERS} | {READER: ["Read", "List"]}
    identities = [
        {"name": name, "credentials": [{"accessKey": name, "secretKey": SECRET}], "actions": may}
        for name, may in rights.items()
    ]
    (data / "keys.json").write_text(json.dumps({"identities": identities}))
    parts = ("s3", "filer", "master", "volume")
    ports = dict(zip([f"{p}.port{g}" for p in parts for g in ("", ".grpc")], _free_ports(8)))
    options = {
        **ports,
        **{"ip": "127.0.0.1", "ip.bind": "127.0.0.1", "master.telemetry": "false", "dir": "."},
        **{"s3": "true", "s3.config": "keys.json", "s3.port.iceberg": 0, "master.peers": "none"},
        **{"s3.localSocket": "s3.sock", "filer.localSocket": "filer.sock"},
        **{"volume.minFreeSpace": "100MiB", "volume.max": 100, "master.volumeSizeLimitMB": 4000},
    }
    words = [weed, "server", *(f"-{name}={value}" for name, value in options.items())]
    with (data / "log").open("w") as log:
        server = subprocess.Popen(words, cwd=data, stdout=log, stderr=log, env={"TMPDIR": data})
    store = Store(ports["s3.port"], ports["filer.port"], folder)
    threading.Thread(target=store.gate.serve_forever, daemon=True).start()
    try:
        wait_until(store.is_ready, 60, (data / "log").read_text)
        yield store
    finally:
        store.gate.shutdown()
        store.gate.server_close()
        server.kill()
        server.wait()
        for part in parts:
            pathlib.Path(f"/tmp/seaweedfs-{part}-grpc-{ports[f'{part}.port.grpc']}.sock").unlink(
                missing_ok=True
            )
