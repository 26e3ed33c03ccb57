"""The certificate of a gateway, which is renewed while the gateway runs.

The idea: the files are read once a second, by their paths, so it does not matter whether they are
written again, renamed or reached by other links. Each new connection gets the newest good ones.

The rule it protects: files that are incomplete, expired or do not belong together never replace
good ones.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from aegis_cluster.errors import ConfigError

LOOK_S: Final = 1.0
"""The interval at which the files are polled."""
_HAS_EXPIRED: Final = 10
"""OpenSSL's X509_V_ERR_CERT_HAS_EXPIRED."""

log = logging.getLogger(__name__)


class TlsFiles(NamedTuple):
    """PEM files.

    clients: the authorities of the certificates that clients must have; "": none.
    """

    certificate: str
    key: str
    clients: str = ""


class ReloadingTlsContext(ssl.SSLContext):
    """A context for the `ssl` argument of an asyncio server. Connections that are open keep their
    certificate."""

    def __new__(cls, _files: TlsFiles) -> ReloadingTlsContext:
        return super().__new__(cls, ssl.PROTOCOL_TLS_SERVER)

    def __init__(self, files: TlsFiles) -> None:
        """Load the files. Raises `ConfigError`."""
        self._files = files
        self._seen = self._checked = _contents(files)
        self._current = _loaded(files)
        try:
            _require_unexpired(files, self._current)
        except ConfigError as error:
            log.warning("%s Clients refuse it until it is replaced.", error)

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        return self._current.wrap_bio(*arguments, **options)

    async def keep_renewed(self) -> None:
        """Never returns. The files are read in a thread, because their disk may stall."""
        while True:
            await asyncio.sleep(LOOK_S)
            await asyncio.to_thread(self.reload_if_changed)

    def reload_if_changed(self) -> None:
        """Use the files if they have changed, and have then stayed the same since the last look."""
        before = self._seen
        self._seen = _contents(self._files)
        if self._seen != before or self._seen == self._checked:
            return
        try:
            _require_whole(self._files, self._seen)
            renewed = _loaded(self._files)
            _require_unexpired(self._files, renewed)
        except ConfigError as error:
            log.warning("%s The earlier files stay in use.", error)
        else:
            if _contents(self._files) != self._seen:  # they have changed while they were loaded
                return
            self._current = renewed
            log.info("New connections use the changed files of `[node.tls]`.")
        self._checked = self._seen


def _contents(files: TlsFiles) -> list[bytes]:
    return [_content(path) for path in files]


def _content(path: str) -> bytes:
    try:
        return Path(path).read_bytes() if path else b""
    except OSError:  # loading says why
        return b""


def _require_whole(files: TlsFiles, contents: list[bytes]) -> None:
    """OpenSSL passes over a block that ends within its first line."""
    for path, content in zip(files, contents, strict=True):
        last = content.rstrip().rpartition(b"\n")[2]
        if last.startswith(b"-") and not (last.startswith(b"-----END") and last.endswith(b"-----")):
            raise ConfigError(f"The file {path} of `[node.tls]` is incomplete.", key="node.tls")


def _require_unexpired(files: TlsFiles, server: ssl.SSLContext) -> None:
    """Python cannot read a certificate's dates, so a client that trusts it begins a handshake."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    try:
        client.load_verify_locations(files.certificate)
        client_end = client.wrap_bio(to_client, to_server)
        for end in (
            client_end,
            server.wrap_bio(to_server, to_client, server_side=True),
            client_end,
        ):
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    except OSError as error:  # all else is for the real clients to judge
        if isinstance(error, ssl.SSLCertVerificationError) and error.verify_code == _HAS_EXPIRED:
            raise ConfigError(
                f"The certificate {files.certificate} of `[node.tls]` has expired.", key="node.tls"
            ) from error


def _loaded(files: TlsFiles) -> ssl.SSLContext:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(files.certificate, files.key, password="")  # never ask a terminal
    except OSError as error:
        raise ConfigError(
            f"The certificate {files.certificate} and the key {files.key} of `[node.tls]` cannot be"
            f" used: {error.strerror or error}. Both must be PEM files that belong together, and"
            " the key must have no password.",
            key="node.tls",
        ) from error
    if files.clients:
        context.verify_mode = ssl.CERT_REQUIRED
        try:
            context.load_verify_locations(files.clients)
        except OSError as error:
            raise ConfigError(
                f"The authorities {files.clients} of `[node.tls]` cannot be used:"
                f" {error.strerror or error}. They must be certificates in a PEM file.",
                key="node.tls.clients",
            ) from error
    return context
