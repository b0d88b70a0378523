"""A bucket's lease, on a stand-in for the conditional writes of several S3 servers."""

import contextlib
import hashlib
import http.server
import json
import threading

import pytest

pytest.importorskip("obstore")

from teson.common.problems import InputError, StorageError  # noqa: E402
from teson.storage import lease  # noqa: E402

pytestmark = pytest.mark.one_process

# Whether a server accepts an If-Match for an object with this quoted ETag.
SERVERS = {
    "amazon": lambda given, tag: given == tag,
    # Before https://github.com/ceph/ceph/pull/63348, the header was compared with the bare digest.
    "old-ceph": lambda given, tag: given == tag.strip('"'),
    "no-conditions": lambda given, tag: False,
}


class OneObject(http.server.BaseHTTPRequestHandler):
    def answer(self, status, body=b""):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", self.tag())
        self.send_header("Last-Modified", "Thu, 17 Dec 2026 18:00:00 GMT")
        self.end_headers()
        self.wfile.write(body)

    def tag(self):
        return f'"{hashlib.md5(self.server.data).hexdigest()}"'

    def do_GET(self):
        self.answer(200 if self.server.data else 404, self.server.data)

    def do_PUT(self):
        data = self.rfile.read(int(self.headers["Content-Length"]))
        if given := self.headers["If-Match"]:
            is_accepted = self.server.accepts(given, self.tag())
        else:
            is_accepted = not self.server.data
        if is_accepted:
            self.server.data = data
        self.answer(200 if is_accepted else 412)

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def serving(monkeypatch, name):
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), OneObject) as server:
        server.data = b""
        server.accepts = SERVERS[name]
        endpoint = f"http://127.0.0.1:{server.server_port}"
        for variable in ("ENDPOINT_URL", "ENDPOINT_URL_S3", "ENDPOINT", "METADATA_ENDPOINT"):
            monkeypatch.setenv(f"AWS_{variable}", endpoint)
        for variable in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION"):
            monkeypatch.setenv(variable, "made-up")
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        for variable in ("NO_PROXY", "no_proxy"):
            monkeypatch.setenv(variable, "127.0.0.1")
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize("name", ["amazon", "old-ceph"])
def test_a_lease_is_renewed_and_taken_over_from_a_lost_host(monkeypatch, name):
    monkeypatch.setattr(lease, "EXPIRE_SECONDS", 0.1)
    with serving(monkeypatch, name) as server:
        first = lease.Lease(f"s3://{name}/run", waits=False)
        before = server.data
        first.renew()
        assert server.data != before
        server.data = json.dumps(json.loads(server.data) | {"space": "another host"}).encode()
        second = lease.Lease(f"s3://{name}/run", waits=False)
        assert json.loads(server.data)["token"] == second.token
        with pytest.raises(InputError, match="in use by a living run"):
            first.renew()


def test_a_refused_renewal_is_no_success(monkeypatch):
    with serving(monkeypatch, "no-conditions"):
        held = lease.Lease("s3://no-conditions/run", waits=False)
        with pytest.raises(StorageError, match="refuses a conditional write"):
            held.renew()
