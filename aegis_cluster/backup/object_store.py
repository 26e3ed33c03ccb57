"""An archive in an object store, by obstore, which takes its settings from the environment."""

from __future__ import annotations

import re
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Final

from aegis_cluster.backup.archive import Entry
from aegis_cluster.errors import ConfigError, StorageFailed

if TYPE_CHECKING:
    from collections.abc import Iterator

SCHEMES: Final = ("s3", "gs", "az")
PATIENCE: Final = timedelta(seconds=30)
"""For how long a request that fails is repeated."""


class ObjectStore:
    """See `Archive`. Raises `ConfigError`."""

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
                "Backups in an object store need obstore: pip install 'aegis-cluster[backup]'."
            ) from None
        self._url = url.rstrip("/")
        self._errors = (exceptions.BaseError, OSError, ValueError)
        with self._explained("opened"):
            self._store = store.from_url(  # options of its client would replace the environment's
                self._url,
                retry_config={"max_retries": 10, "retry_timeout": PATIENCE},
            )

    def __str__(self) -> str:
        return self._url

    def entries(self, folder: str) -> Iterator[Entry]:
        with self._explained("read"):
            for page in self._store.list(folder, chunk_size=1_000):
                for item in page:
                    yield Entry(item["path"], item["size"], item["last_modified"].timestamp())

    def read(self, name: str) -> bytes | None:
        with self._explained("read"), suppress(FileNotFoundError):
            return bytes(self._store.get(name).bytes())
        return None

    def write(self, name: str, data: bytes | bytearray) -> None:
        with self._explained("written"):  # parts of an upload would stay after a kill
            self._store.put(name, data, use_multipart=False)

    def delete(self, name: str) -> None:
        with self._explained("changed"), suppress(FileNotFoundError):
            self._store.delete(name)

    @contextmanager
    def _explained(self, verb: str) -> Iterator[None]:
        try:
            yield
        except self._errors as error:
            raise StorageFailed(
                f"The backups in {self} cannot be {verb}: {_reason(str(error))}. Check that the"
                " bucket exists, and the address and credentials in the environment."
            ) from error


def _reason(text: str) -> str:
    """Return the server's own sentence, or else the first line of the library's."""
    said = re.search(r"<Message>(.*?)</Message>", text)
    if said is None and "BadScheme" in text:
        return "the address has no TLS, which AWS_ALLOW_HTTP=true allows"
    return (said[1] if said else text.partition("\n")[0]).rstrip(".")
