"""teson.storage against a mock of the three clouds, which is also the proxy for any other host."""

import http.server
import json
import os
import pathlib
import sys
import threading

from teson.storage import objects
from teson.storage.lease import Lease
from teson.storage.requests import Storage

stored, seen, planned = {}, [], []


class Cloud(http.server.BaseHTTPRequestHandler):
    def answer(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        seen.append(f"{self.command} {self.path} {self.headers['Authorization']}")
        fault = planned.pop(0) if planned else None
        status, data = 200, b""
        if fault == "stall":
            self.rfile.read()  # until the client gives up
            return
        if isinstance(fault, tuple):
            status, data = fault[0], f"<Error><Code>{fault[1]}</Code></Error>".encode()
        elif self.path == "/token":
            data = b'{"access_token": "federated", "expires_in": 3600}'
        elif self.command == "POST":
            data = b"<DeleteResult><Deleted><Key>a</Key></Deleted></DeleteResult>"
        elif self.command == "PUT":
            stored[self.path] = body[::-1] if fault == "damage" else body
        elif data := stored.get(self.path, b""):
            status = 206 if self.headers["Range"] else 200
        else:
            status = 404
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(data)))
        self.send_header("Content-Range", f"bytes 0-{len(data) - 1}/{len(data)}")
        self.send_header("Last-Modified", self.date_time_string())
        self.send_header("ETag", '"1"')
        self.end_headers()
        self.wfile.write(data)

    do_GET = do_PUT = do_POST = answer


def refusal(url):
    try:
        objects.put(url, b"x")
    except objects.StorageError as error:
        return str(error)
    raise AssertionError(seen)


def faults():
    os.environ.update(AWS_ENDPOINT_URL=ENDPOINT, AWS_ACCESS_KEY_ID="a", AWS_SECRET_ACCESS_KEY="b")
    for call in (objects.delete, lambda url: objects.copy(url, "s3://b/c")):
        planned[:] = [(200, "SlowDown")] * 4
        call("s3://b/a")
        assert not planned
    planned[:] = [(400, "ExpiredToken")] * 2  # Nobody can renew these keys.
    assert "ExpiredToken" in refusal("s3://b/a")

    os.environ.update(AZURE_STORAGE_ACCOUNT_NAME="a", AZURE_STORAGE_ACCOUNT_KEY="a2V5")
    pathlib.Path("array").write_bytes(b"weights")
    planned[:] = ["damage"]
    storage = Storage(print)
    storage.upload("az://b/array", "array")
    storage.flush("")
    assert stored["/b/array"] == b"weights", stored


def stalled_lease():
    os.environ.update(AWS_ENDPOINT_URL=ENDPOINT, AWS_ACCESS_KEY_ID="a", AWS_SECRET_ACCESS_KEY="b")
    lease = Lease("s3://b/run", waits=False)
    planned[:] = ["stall", None, "stall"]
    (renewal := threading.Thread(target=lease.renew, daemon=True)).start()
    renewal.join(15)  # It would expire then.
    assert not renewal.is_alive() and not planned


def profiles():
    keys = {"Version": 1, "AccessKeyId": "from-process", "SecretAccessKey": "hidden"}
    pathlib.Path("keys").write_text(json.dumps(keys))
    pathlib.Path(".aws").mkdir()
    config = f"[default]\nregion=mars-1\nendpoint_url={ENDPOINT}\ncredential_process=cat keys\n"
    pathlib.Path(".aws/config").write_text(config)
    objects.put("s3://b/a", b"x")
    assert "Credential=from-process/" in seen[-1] and "/mars-1/" in seen[-1], seen
    planned[:] = [(403, "AccessDenied")] * 2
    assert "AccessDenied" in refusal("s3://b/a")
    pathlib.Path("keys").write_text("hidden")
    assert "cannot be read" in (said := refusal("s3://other/a")) and "hidden" not in said, said

    account = {"type": "external_account", "audience": "pool", "token_url": f"{ENDPOINT}/token"}
    account.update(subject_token_type="jwt", credential_source={"file": "keys"})
    pathlib.Path("google").write_text(json.dumps(account))
    os.environ.update(GOOGLE_APPLICATION_CREDENTIALS="google", GOOGLE_CLOUD_PROJECT="p")
    objects.put("gs://b/a", b"x")
    assert seen[-1] == "PUT /b/a Bearer federated", seen
    planned[:] = [(400, "hidden")] * 2
    assert "credentials" in (said := refusal("gs://other/a")) and "hidden" not in said, said


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Cloud)
threading.Thread(target=server.serve_forever, daemon=True).start()
ENDPOINT = f"http://127.0.0.1:{server.server_port}"
os.environ.clear()
os.environ.update(HOME=os.getcwd(), AWS_EC2_METADATA_DISABLED="true", NO_GCE_CHECK="true")
os.environ.update(http_proxy=ENDPOINT, https_proxy=ENDPOINT, no_proxy="127.0.0.1")
os.environ.update(dict.fromkeys(("GCE_METADATA_HOST", "GCE_METADATA_IP"), ENDPOINT[7:]))
for name in ("AWS_METADATA_ENDPOINT", "AZURE_MSI_ENDPOINT", "AZURE_ENDPOINT", "GOOGLE_BASE_URL"):
    os.environ[name] = ENDPOINT
globals()[sys.argv[1]]()
