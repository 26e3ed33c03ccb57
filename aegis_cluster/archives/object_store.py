"""An archive in an object store, by obstore, which takes its settings from the environment.

Requests are retried here and not by obstore, whose retries cannot be logged, checked or stopped.
"""

from __future__ import annotations

import logging
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

from aegis_cluster.archives.archive import FREE_SPACE, ArchiveEntry, no_check
from aegis_cluster.archives.aws_profile import profile_options
from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.basics.text.extras import install_command
from aegis_cluster.errors import ConfigError, StorageFailed

T = TypeVar("T")

SCHEMES: Final = ("s3", "gs", "az")
RETRY_TIMEOUT_S = 600.0
"""For how long a request is retried after its first transient failure."""
FIRST_CONTACT_S = 30.0
"""The limit while no connection has ever been made, because the address may be wrong."""
RETRIES = Backoff(0.1, 5.0)
WARN_EVERY_S: Final = 30.0
PAGE_ENTRIES: Final = 1_000
CA_VARIABLE: Final = "AWS_CA_BUNDLE"
_CLIENT_OPTIONS: Final = (
    "allow_http", "allow_invalid_certificates", "connect_timeout", "default_content_type",
    "http1_only", "http2_only", "pool_idle_timeout", "pool_max_idle_per_host", "proxy_url",
    "proxy_ca_certificate", "proxy_excludes", "read_timeout", "timeout", "user_agent",
)  # fmt: skip
_CHECK_ACCESS: Final = (
    "Check that the bucket exists, and the address and credentials in the environment."
)
_RESTORE_OBJECTS: Final = (
    "A lifecycle rule has moved it to cold storage. Restore the objects in the store, and end that"
    " rule. `aegis backup create` writes the files that a new backup needs again."
)
_BEYOND_END: Final = "status code: 416|InvalidRange|StartTooLarge"
_NEVER_WRITTEN: Final = "aegis-no-such-object"
_STAND_IN: Final = "another server answers in its place"
_MISSING: Final = "NoSuchKey|BlobNotFound"
_AGAIN: Final = "Run the command again when the store has recovered."
_BUSY_CODES: Final = (
    "RequestTimeout|SlowDown|InternalError|OperationAborted|.*(Throttl|RequestLimitExceeded).*"
    "|KMS.*(Internal|DependencyTimeout|Unavailable).*"
)

log = logging.getLogger(__name__)


class ObjectStore:
    """An `Archive` in a bucket. Raises `ConfigError`."""

    parallel_reads = 8
    has_cold_storage = True

    def __init__(self, url: str) -> None:
        scheme, _, path = url.partition("://")
        if scheme not in SCHEMES or not re.fullmatch(r"[\w.-]+(/[^?#]*)?", path):
            raise ConfigError(  # without the URL, which may have a secret
                "An object store is named by s3://bucket/prefix, gs://bucket/prefix or"
                " az://container/prefix. Its address and credentials come from the environment,"
                " such as AWS_ENDPOINT_URL, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY."
            )
        try:
            from obstore import exceptions, store
        except ImportError:
            raise ConfigError(
                f"An object store needs obstore: {install_command('backup')}."
            ) from None
        _strip_variables()
        self._url = url.rstrip("/")
        self._errors = (exceptions.BaseError, OSError, ValueError)
        self._has_connected = self._sends_checksums = False
        self._warn_at_s = 0.0
        self._stopped = threading.Event()
        self._open: Callable[..., Any] = partial(
            store.from_url,
            self._url,
            retry_config={"max_retries": 0},
            **_private_ca(scheme),
            **(profile_options() if scheme == "s3" else {}),
        )
        try:
            self._store = self._open()
        except self._errors as error:
            raise self._failed("opened", _failure_of(str(error))) from error

    def __str__(self) -> str:
        return self._url

    def entries(self, folder: str) -> Iterator[ArchiveEntry]:
        found: list[ArchiveEntry] = []
        pages: Any = None

        def next_page() -> list[Any]:
            nonlocal pages
            if pages is None:
                if any(one.name >= other.name for one, other in pairwise(found)):
                    found.clear()  # a store that lists in no order cannot resume
                after = found[-1].name if found else None
                pages = iter(self._store.list(folder, offset=after, chunk_size=PAGE_ENTRIES))
            try:
                page: list[Any] = next(pages, [])
                if not page:
                    self._require_store(folder)
                return page
            except self._errors:
                pages = None
                raise

        while page := self._retried("read", next_page):
            found += (
                ArchiveEntry(item["path"], item["size"], item["last_modified"].timestamp())
                for item in page
            )
        return iter(found)

    def folders(self, folder: str) -> list[str]:
        def prefixes() -> list[str]:
            listed = self._store.list_with_delimiter(folder)["common_prefixes"]
            self._require_store(folder)
            return list(listed)

        return [path.rstrip("/").rpartition("/")[2] for path in self._retried("read", prefixes)]

    def _require_store(self, folder: str) -> None:
        """Raise unless the store itself answers. obstore takes a proxy's page with the status 200
        for the end of a list, or for the content of an object."""
        try:
            self._store.get(f"{folder}/{_NEVER_WRITTEN}".lstrip("/"))
        except FileNotFoundError as error:
            _require_proof(error)
        except self._errors as error:
            if "<Code>AccessDenied<" not in str(error):  # S3 says so under some narrow policies
                raise
        else:
            raise OSError(_STAND_IN)

    def read_range(self, name: str, start: int, size: int) -> bytes | None:
        def get() -> bytes | None:
            try:
                return bytes(self._store.get_range(name, start=start, length=size))
            except FileNotFoundError as error:
                _require_proof(error)
                return None
            except self._errors as error:
                if not re.search(_BEYOND_END, str(error)):
                    raise
                return b""

        return self._retried("read", get)

    def read(self, name: str) -> bytes | None:
        def get() -> bytes | None:
            try:
                result = self._store.get(name)
                is_text = re.search("text|json", result.attributes.get("Content-Type", ""))
                data = bytes(result.bytes())
                if is_text or re.match(rb"\s*<", data):
                    self._require_store(name.rpartition("/")[0])
                    return bytes(self._store.get(name).bytes())  # it may have come back in between
                return data
            except FileNotFoundError as error:
                _require_proof(error)
                return None

        return self._retried("read", get)

    def write(
        self, name: str, data: bytes | bytearray, check: Callable[[], None] = no_check
    ) -> None:
        def put() -> None:  # parts of an upload would stay after a kill
            self._store.put(name, data, use_multipart=False)

        had_checksum = self._sends_checksums
        try:
            self._retried("written", put, check)
        except StorageFailed as error:
            # Amazon's Object Lock requires a checksum, which some other stores reject.
            if had_checksum or not re.search("Content-MD5|x-amz-checksum", error.message, re.I):
                raise
            self._store = self._open(checksum_algorithm="SHA256")
            self._sends_checksums = True
            self._retried("written", put, check)

    def delete(self, *names: str, check: Callable[[], None] = no_check) -> None:
        def delete_all() -> bool:
            try:
                self._store.delete(list(names))
            except FileNotFoundError as error:  # only S3 goes on after a missing object
                _require_proof(error)
                return len(names) == 1
            return True

        if names and not self._retried("deleted", delete_all, check):
            for name in names:
                self.delete(name, check=check)

    def forget_folder(self, folder: str) -> None:
        """A store has no empty folders."""

    def stop_retries(self) -> None:
        self._stopped.set()

    def _retried(
        self, verb: str, request: Callable[[], T], check: Callable[[], None] = no_check
    ) -> T:
        pauses = RetryDelays(RETRIES)
        since_s = None
        while True:
            check()
            try:
                result = request()
            except self._errors as error:
                failure = _failure_of(str(error))
                since_s = since_s or time.monotonic()
                if not self._may_retry(failure, since_s) or self._stopped.wait(pauses.next_s()):
                    raise self._failed(verb, failure) from error
            except BaseException as error:
                if type(error).__name__ != "PanicException":  # no module exports this class
                    raise
                failure = _StoreFailure(f"its client has failed ({error})", _CHECK_ACCESS)
                raise self._failed(verb, failure) from None
            else:
                self._has_connected = True
                return result

    def _may_retry(self, failure: _StoreFailure, since_s: float) -> bool:
        self._has_connected |= failure.has_connected
        if not failure.is_transient or self._stopped.is_set():
            return False
        now_s = time.monotonic()
        left_s = since_s + (RETRY_TIMEOUT_S if self._has_connected else FIRST_CONTACT_S) - now_s
        if left_s <= 0:
            self.stop_retries()  # or the command's clean-up would wait as long again
        elif now_s >= self._warn_at_s:
            self._warn_at_s = now_s + WARN_EVERY_S
            log.warning("%s fails: %s. Retrying for up to %.0f s.", self, failure.reason, left_s)
        return left_s > 0

    def _failed(self, verb: str, failure: _StoreFailure) -> StorageFailed:
        return StorageFailed(
            f"The backups in {self} cannot be {verb}: {failure.reason}. {failure.advice}",
            reason=failure.reason,
            advice=failure.advice.replace(_AGAIN, "").strip(),
            **({"is_in_cold_storage": True} if failure.advice == _RESTORE_OBJECTS else {}),
        )


def _require_proof(error: FileNotFoundError) -> None:
    """Raise unless the store itself has said that an object is missing. A proxy says 404 too."""
    if "status code: 404" in str(error) and not re.search(_MISSING, str(error)):
        raise error


def _strip_variables() -> None:
    """A secret that `echo` has written ends with a line break, at which obstore panics."""
    for name, value in list(os.environ.items()):
        if name.startswith(("AWS_", "AZURE_", "GOOGLE_")) and value != value.strip():
            os.environ[name] = value.strip()


def _private_ca(scheme: str) -> dict[str, Any]:
    """The arguments for `AWS_CA_BUNDLE`, which obstore does not know. Raises `ConfigError`."""
    if scheme != "s3" or not (file := os.environ.get(CA_VARIABLE)):
        return {}
    try:
        certificates = Path(file).expanduser().read_bytes()
    except OSError as error:
        raise ConfigError(f"{CA_VARIABLE} names {file}: {error.strerror}.") from None
    if b"BEGIN CERTIFICATE" not in certificates:
        raise ConfigError(f"{CA_VARIABLE} names {file}, which has no certificate in PEM format.")
    # Any option for its client replaces all those of the environment.
    given = ((name, os.environ.get(f"AWS_{name.upper()}")) for name in _CLIENT_OPTIONS)
    options = {name: value for name, value in given if value}
    # As in Amazon's own clients, the bundle replaces the system's authorities.
    trust = {"root_certificate": certificates, "disable_system_certificates": "true"}
    return {"client_options": options | trust}


class _StoreFailure(NamedTuple):
    """Why a request has failed, and what to do about it."""

    reason: str
    advice: str
    is_transient: bool = False
    has_connected: bool = True


def _failure_of(text: str) -> _StoreFailure:
    """Classify an error of obstore, which gives its status and cause only as text."""

    def found(pattern: str) -> str:
        match = re.search(pattern, text)
        return match[1].rstrip(".") if match else ""

    if text == _STAND_IN:
        return _StoreFailure(text, _AGAIN, True)
    if "BadScheme" in text:
        return _StoreFailure(
            "the address has no TLS, which AWS_ALLOW_HTTP=true allows", _CHECK_ACCESS
        )
    if "InvalidCertificate" in text:
        return _certificate_failure(
            found(r"InvalidCertificate\(\s*(?:Other\(\s*OtherError\(\s*)?(\w+)")
        )
    if re.search(r"InvalidMessage|AlertReceived\(\s*(?!InternalError)\w|PeerIncompatible", text):
        advice = (
            "Check its address and port. One without TLS needs http:// and AWS_ALLOW_HTTP=true."
        )
        return _StoreFailure("it does not accept a TLS connection", advice)
    kind = found(r"HttpError \{\s+kind: (\w+)")
    if kind == "Timeout":
        return _StoreFailure(
            "a request timed out", f"{_AGAIN} A slow link needs AWS_TIMEOUT=5min.", True
        )
    if kind == "Connect":
        cause = found(r'(?:message|error): "(.*?)"') or "failed"
        return _StoreFailure(
            f"no connection ({cause})", f"Check its address. {_AGAIN}", True, False
        )
    if kind and "kind: Builder" not in text:
        return _StoreFailure("the connection broke", _AGAIN, True)
    status = found(r"status code: (\d+)")
    code = found(r"(?:<Code>|\(code: )([\w.]+)")
    reason = found(r"<Message>(.+?)</Message>") or found(r"(.*)")
    if status == "507" or "Quota" in code:
        return _StoreFailure(reason, FREE_SPACE)
    if status == "404" and not code:
        return _StoreFailure(f"{_STAND_IN} (404)", _AGAIN, True)
    is_busy = re.fullmatch(r"408|429|5(?!01)\d\d", status)
    if is_busy or re.fullmatch(_BUSY_CODES, code):
        return _StoreFailure(f"{reason} ({status or code})", _AGAIN, True)
    if code in ("InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"):
        return _StoreFailure("a file is archived", _RESTORE_OBJECTS)
    if code == "AccessDenied":
        return _StoreFailure(reason, "Check the permissions of the credentials in the environment.")
    return _StoreFailure(reason, _CHECK_ACCESS)


def _certificate_failure(why: str) -> _StoreFailure:
    advice = f"For a private CA, set {CA_VARIABLE} or SSL_CERT_FILE to the file of its certificate."
    if why.startswith("NotValidForName"):
        advice = "Use an address that the certificate names."
    elif why.startswith(("Expired", "NotValidYet")):
        advice = "Renew the certificate, or correct this machine's clock."
    return _StoreFailure(f"its certificate is not accepted ({why})", advice)
