"""What obstore does not read by itself: AWS profiles, and Google's federated credentials."""

from __future__ import annotations

import datetime
import json
import os
import pathlib
import re
import sys
from typing import Any

from teson.common.problems import StorageError

SOURCES = {
    "s3": "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, AWS_PROFILE or the machine's role, and "
    "AWS_REGION or AWS_ENDPOINT_URL",
    "gs": "GOOGLE_APPLICATION_CREDENTIALS or the machine's service account",
    "az": "AZURE_STORAGE_ACCOUNT_NAME, and AZURE_STORAGE_ACCOUNT_KEY or the machine's identity",
}
# botocore hands out keys that may have only ten minutes left.
_KEY_LIFETIME = datetime.timedelta(minutes=6)


class CredentialError(Exception):
    """The credentials cannot be read, which may pass if their file is being rewritten."""


def _is_set(*prefixes: str) -> bool:
    return any(name.startswith(prefixes) for name in os.environ)


def _read(variable: str, default: str) -> str:
    try:
        path = pathlib.Path(os.path.expanduser(os.environ.get(variable, default)))
        return path.read_text(errors="replace")
    except OSError:
        return ""


def _s3_options() -> dict[str, Any]:
    has_keys = _is_set("AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY", "AWS_CONTAINER_", "AWS_SKIP_SIGN")
    config = _read("AWS_CONFIG_FILE", "~/.aws/config")
    keys = _read("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")
    if config or keys or _is_set("AWS_PROFILE"):
        try:
            return _profile_options(has_keys)
        except ImportError:
            default = config.partition("[default]")[2].partition("\n[")[0]
            names_keys = re.search("sso_|role_arn|credential_process|aws_access_key_id", default)
            if not has_keys and (keys or names_keys or _is_set("AWS_PROFILE")):
                raise StorageError(
                    f"AWS profiles need boto3; install it for {sys.executable}"
                ) from None
            if "endpoint_url" in config + keys and not _is_set("AWS_ENDPOINT"):
                print("teson: without boto3, a profile's endpoint_url is ignored", file=sys.stderr)
    if not has_keys and os.environ.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true":
        raise CredentialError("there are no credentials for S3")
    return {}


def _profile_options(has_keys: bool) -> dict[str, Any]:
    import boto3
    import botocore.config
    from obstore.auth.boto3 import Boto3CredentialProvider

    try:
        session = boto3.Session(region_name=os.environ.get("AWS_REGION"))
    except botocore.exceptions.ProfileNotFound:
        if has_keys:  # The profile is the controller's, and this host has keys of its own.
            return {}
        raise
    options: dict[str, Any] = {"region": session.region_name} if session.region_name else {}
    if not _is_set("AWS_ENDPOINT"):
        unsigned = botocore.config.Config(signature_version=botocore.UNSIGNED)
        endpoint = session.client("s3", config=unsigned).meta.endpoint_url
        if not re.fullmatch(r"https://s3(\.[\w-]+)?\.amazonaws\.com", endpoint):
            options["endpoint"] = endpoint
    if not has_keys:
        if session.get_credentials() is None:
            raise CredentialError("there are no credentials for S3")
        options["credential_provider"] = Boto3CredentialProvider(session, ttl=_KEY_LIFETIME)
    return options


def _google_options() -> dict[str, Any]:
    default = "~/.config/gcloud/application_default_credentials.json"
    text = _read("GOOGLE_APPLICATION_CREDENTIALS", default)
    if not text or _is_set("GOOGLE_SERVICE_ACCOUNT"):
        return {}
    if json.loads(text)["type"] in ("service_account", "authorized_user"):
        return {}
    try:
        import google.auth
        from obstore.auth.google import GoogleCredentialProvider

        found, _ = google.auth.default(["https://www.googleapis.com/auth/cloud-platform"])
        return {"credential_provider": GoogleCredentialProvider(found)}
    except ImportError:
        raise StorageError(
            f"these Google credentials need google-auth[requests]; install it for {sys.executable}"
        ) from None


def store_options(scheme: str) -> dict[str, Any]:
    """Reads the files anew, and returns options for `obstore.store.from_url`."""
    try:
        return _s3_options() if scheme == "s3" else _google_options() if scheme == "gs" else {}
    except (StorageError, CredentialError):
        raise
    except Exception as error:  # A library's own words may quote the file.
        raise CredentialError(f"the credentials cannot be read ({type(error).__name__})") from error


def can_be_renewed(scheme: str) -> bool:
    """Keys in the environment of a running process cannot."""
    return scheme != "s3" or not _is_set("AWS_ACCESS_KEY_ID")
