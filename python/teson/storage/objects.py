"""Objects by URL, through obstore, with retries that outlast an outage."""

from __future__ import annotations

import functools
import os
import random
import re
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

import obstore
from obstore import exceptions

from teson.common.problems import StorageError

_T = TypeVar("_T")
_RANGE_BYTES = 4 << 20
_RANGES_AT_ONCE = 8
# A bucket that has never answered is more likely misconfigured than down.
_FIRST_PATIENCE_SECONDS, _PATIENCE_SECONDS = 30, 900
_CREDENTIALS = {
    "s3": "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, AWS_PROFILE or the machine's role, and "
    "AWS_REGION or AWS_ENDPOINT_URL",
    "gs": "GOOGLE_APPLICATION_CREDENTIALS or the machine's service account",
    "az": "AZURE_STORAGE_ACCOUNT_NAME, and AZURE_STORAGE_ACCOUNT_KEY or the machine's identity",
}
_EXPECTED = (FileNotFoundError, exceptions.AlreadyExistsError, exceptions.PreconditionError)


class _Experience:
    # A worker starts only after its controller has reached the bucket.
    has_answered = "TESON_WORKER_RANK" in os.environ
    timeout_seconds = 30


def split(url: str) -> tuple[str, str]:
    """The bucket's URL, and the key."""
    found = re.fullmatch(r"((?:s3|gs|az)://[\w.-]+)(?:/([^?]*))?", url)
    if not found:
        raise StorageError("expected s3://, gs:// or az://BUCKET/PATH, with no credentials in it")
    return found[1], (found[2] or "").strip("/")


def _s3_options() -> dict[str, Any]:
    """obstore reads the environment and a machine's role, but no profiles."""
    variables = os.environ
    sources = ("AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY", "AWS_CONTAINER_", "AWS_SKIP_SIGNATURE")
    if any(name.startswith(sources) for name in variables):
        return {}
    file = variables.get("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")
    if "AWS_PROFILE" in variables or os.path.exists(os.path.expanduser(file)):
        try:
            from obstore.auth.boto3 import Boto3CredentialProvider
        except ImportError:
            raise StorageError(
                f"AWS profiles need boto3; install it for {sys.executable}"
            ) from None
        return {"credential_provider": Boto3CredentialProvider()}
    if variables.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true":
        raise StorageError(f"there are no credentials for S3; set {_CREDENTIALS['s3']}")
    return {}


@functools.cache
def _open(bucket: str, timeout_seconds: int) -> Any:
    options: dict[str, Any] = _s3_options() if bucket.startswith("s3:") else {}
    # Only an endpoint that the user names can be plain HTTP.
    options["client_options"] = {"allow_http": True, "timeout": f"{timeout_seconds}s"}
    return obstore.store.from_url(bucket, retry_config={"max_retries": 1}, **options)


def _diagnose(error: Exception) -> tuple[str, bool]:
    """The cause, and whether it may pass. A server's own words may repeat tokens and signatures."""
    text = str(error)
    if status := re.search(r"status code: (\d{3})", text):
        code = re.search(r"<Code>(\w+)</Code>", text)
        cause = f"HTTP {status[1]} {code[1] if code else ''}".strip()
        return cause, bool(re.search(r" (408|429|50[0234])|RequestTimeout|Conflict", cause))
    cause = re.sub(r"\?\S*", "", text.partition("\n")[0])[:300]
    return cause, "HTTP error" in text


def attempt(url: str, call: Callable[[Any, str], _T]) -> _T:
    """Repeats `call(store, key)` until the bucket gives a final answer."""
    bucket, key = split(url)
    began, pause = time.monotonic(), 0.25
    while True:
        timeout = _Experience.timeout_seconds
        try:
            result = call(_open(bucket, timeout), key)
        except _EXPECTED as error:
            if not re.search("NoSuchBucket|ContainerNotFound", str(error)):
                raise
            cause, may_pass = "there is no such bucket", False
        except (exceptions.BaseError, ValueError) as error:
            cause, may_pass = _diagnose(error)
            if "TimedOut" in str(error):  # what is only slow finishes
                _Experience.timeout_seconds = min(2 * timeout, _PATIENCE_SECONDS)
        else:
            _Experience.has_answered = True
            return result
        patience = _PATIENCE_SECONDS if _Experience.has_answered else _FIRST_PATIENCE_SECONDS
        if not may_pass or time.monotonic() - began > patience:
            raise StorageError(
                f"'{url}': {cause}. Check that the bucket exists and can be reached, and that this "
                f"host may list, read, write and delete there ({_CREDENTIALS[bucket[:2]]})"
            )
        if pause == 1:
            print(f"teson: '{url}': {cause}; retrying for {patience} s", file=sys.stderr)
        time.sleep(pause * random.uniform(0.5, 1))
        pause = min(2 * pause, 8)


def head(url: str) -> Any:
    """None if there is no such object."""
    try:
        return attempt(url, obstore.head) if split(url)[1] else None
    except FileNotFoundError:
        return None


def get(url: str) -> bytes:
    return attempt(url, lambda store, key: bytes(store.get(key).bytes()))


def read(url: str, offset: int, end: int, take: Callable[[Any], object]) -> None:
    """Hands the range to `take` in order, in parts that are fetched in parallel."""

    def fetch(start: int) -> Any:
        last = min(end, start + _RANGE_BYTES)
        return attempt(url, lambda store, key: store.get_range(key, start=start, end=last))

    starts = range(offset, end, _RANGE_BYTES)
    with ThreadPoolExecutor(_RANGES_AT_ONCE) as pool:
        for first in range(0, len(starts), 2 * _RANGES_AT_ONCE):
            for part in pool.map(fetch, starts[first : first + 2 * _RANGES_AT_ONCE]):
                take(memoryview(part))


def put(url: str, data: Any, mode: Any = "overwrite") -> None:
    """One request, so that a writer that dies leaves no multipart upload behind."""
    attempt(url, lambda store, key: store.put(key, data, mode=mode, use_multipart=False))


def delete(url: str) -> None:
    try:
        attempt(url, obstore.delete)
    except FileNotFoundError:
        return


def copy(url: str, to: str) -> None:
    attempt(url, lambda store, key: store.copy(key, split(to)[1]))


def children(url: str) -> dict[str, int]:
    """The sizes of the objects directly below `url`, by name; 0 for folders."""
    found = attempt(url, lambda store, key: store.list_with_delimiter(key or None))
    sizes = dict.fromkeys(found["common_prefixes"], 0)
    sizes.update((each["path"], each["size"]) for each in found["objects"])
    return {key.rpartition("/")[2]: size for key, size in sizes.items()}


def walk(url: str) -> list[Any]:
    """All objects below `url`."""
    return attempt(url, lambda store, key: list(store.list(key or None).collect()))
