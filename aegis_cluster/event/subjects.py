"""Erasing personal data from events by destroying keys, without a change to any log.

The data of an event about a *subject* is encrypted with the subject's key, which is in a database
outside the log (crypto-shredding). Once the key is destroyed, nobody can read the data in any
replica, backup or snapshot of the log. Versions and positions stay. An erased subject never gets a
new key.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
import threading
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, Literal

from aegis_cluster.basics.text.extras import install_command
from aegis_cluster.errors import CorruptRecord, Misuse, SubjectKeyMissing
from aegis_cluster.errors import SubjectErased as SubjectErased
from aegis_cluster.event.key_tables import open_key_table

if TYPE_CHECKING:
    from pathlib import Path
    from uuid import UUID

NONCE_BYTES: Final = 12
CHECKSUM_BYTES: Final = 8
KEY_BITS: Final = 256
_SHARE_KEYS: Final = (
    "All machines need the same keys: give them SubjectKeys('postgresql://…'), and move existing"
    " keys there with `copy_from`."
)
_INSERT: Final = "INSERT INTO {table} VALUES (?, ?) ON CONFLICT (subject) DO NOTHING"
_DESTROY: Final = (
    "INSERT INTO {table} VALUES (?, NULL) ON CONFLICT (subject) DO UPDATE SET secret = NULL"
)


class Erased(Enum):
    """Stands for data that cannot be decrypted, because its subject's key was destroyed.

    As a member of an enum, it keeps its identity in a processor's state and after a `key_by`.
    """

    ERASED = "ERASED"

    def get(self, _name: str, default: Any = None) -> Any:
        """Return `default`, as an empty mapping does, so that `apply` methods can read fields."""
        return default

    def __bool__(self) -> bool:
        return False

    def __repr__(self) -> str:
        return "ERASED"

    __str__ = __repr__


ERASED: Final = Erased.ERASED


class SubjectKeys:
    """The encryption keys of subjects. Keep them in as few backups as possible.

    path: a SQLite file, or a `postgresql://` address if several machines share the keys.

    It needs the extra `crypto` (`pip install 'aegis-cluster[crypto]'`). Any thread may use it.
    """

    def __init__(self, path: str | Path) -> None:
        """Use the keys at this place. Raises `Misuse` if the package `cryptography` is not
        installed."""
        try:
            from cryptography.hazmat.primitives.ciphers.aead import AESGCM
        except ImportError:
            raise Misuse(
                f"Keys of subjects need cryptography: {install_command('crypto')}."
            ) from None
        self._cipher = AESGCM
        self._lock = threading.RLock()
        self._table = open_key_table(path)
        self._cache: dict[str, list[tuple[Any, ...]]] | None = None

    def close(self) -> None:
        """Close the file or the connection."""
        with self._lock:
            self._table.close()

    def status(self, subject: str) -> Literal["present", "destroyed", "missing"]:
        """Whether there is a key for a subject, or has been one."""
        if not (rows := self._rows(subject)):
            return "missing"
        return "destroyed" if rows[0][0] is None else "present"

    def destroy(self, subject: str, *, missing_ok: bool = False) -> None:
        """Erase a subject: overwrite its key, and never create another one.

        Raises `SubjectKeyMissing` if this place has never had any key, since the keys are then
        likely to be elsewhere; with `missing_ok`, it does not.
        """
        with self._lock:
            if not (missing_ok or self._table.execute("SELECT 1 FROM {table} LIMIT 1")):
                raise SubjectKeyMissing(
                    f"The subject {subject!r} is not erased, because {self._table.name} has no keys"
                    " at all. Give SubjectKeys the place that the EventStore uses. If no event has"
                    " had a subject yet, pass missing_ok=True.",
                    subject=subject,
                )
            self._table.execute(_DESTROY, subject)

    def copy_from(self, other: SubjectKeys) -> None:
        """Add the keys of another place. A subject that is erased in either place is erased here
        afterwards. It is safe to repeat. Raises `Misuse`, after copying all others, if a subject
        has two different keys."""
        conflicts = []
        for subject, secret in other.rows():
            with self._lock:
                if secret is None:
                    self._table.execute(_DESTROY, subject)
                    continue
                self._table.execute(_INSERT, subject, bytes(secret))
                if self._key(subject) not in (None, bytes(secret)):
                    conflicts.append(subject)
        if conflicts:
            raise Misuse(
                f"{self._table.name} already has other keys for {len(conflicts)} of the subjects,"
                f" such as {conflicts[0]!r}. These were not copied, so keep the source.",
                subjects=conflicts,
            )

    def encrypt(self, subject: str, event_id: UUID, data: bytes) -> bytes:
        """Encrypt data with the subject's key, which is created if necessary. Raises
        `SubjectErased`. It is for this package."""
        return self._sealed(self._writing_key(subject), data, _bound_to(subject, event_id))

    def decrypt(self, subject: str, event_id: UUID, data: bytes) -> bytes | None:
        """The decrypted data; None if the key is destroyed. Raises `SubjectKeyMissing`,
        `CorruptRecord`. It is for this package."""
        if (key := self._key(subject)) is None:
            return None
        return self._opened(key, data, _bound_to(subject, event_id), f"event {event_id}")

    def checksum(self, subject: str, event_id: UUID, data: bytes) -> bytes:
        """Return a checksum that tells nothing without the key. It is for this package."""
        key = _derived_key(b"checksum", [self._writing_key(subject)])
        return hmac.digest(key, event_id.bytes + data, "sha256")[:CHECKSUM_BYTES]

    def _encrypt_jointly(self, subjects: Collection[str], data: bytes) -> bytes:
        """Encrypt data so that the erasure of any of these subjects erases it. Raises
        `SubjectErased`."""
        keys = [*map(self._writing_key, sorted(subjects))]
        return self._sealed(_derived_key(b"joint", keys), data, b"")

    def _decrypt_jointly(self, subjects: Collection[str], data: bytes) -> bytes | None:
        """Undo `_encrypt_jointly`, as `decrypt` does."""
        keys = [key for subject in sorted(subjects) if (key := self._key(subject))]
        if len(keys) < len(subjects):
            return None
        return self._opened(_derived_key(b"joint", keys), data, b"", "a snapshot")

    def require(self, subject: str) -> bool:
        """Whether a subject that has events still has its key. Raises `SubjectKeyMissing` unless
        that is present or destroyed. It is for this package."""
        return self._key(subject) is not None

    def rows(self) -> list[tuple[Any, ...]]:
        """Return each subject with its key. It is for this package."""
        with self._lock:
            return self._table.execute("SELECT subject, secret FROM {table}")

    @contextmanager
    def cached(self) -> Iterator[None]:
        """Read each key only once in a block that does not await. It is for this package."""
        with self._lock:
            outer = self._cache
            self._cache = {} if outer is None else outer
            try:
                yield
            finally:
                self._cache = outer

    def _sealed(self, key: bytes, data: bytes, bound_to: bytes) -> bytes:
        nonce = secrets.token_bytes(NONCE_BYTES)
        sealed: bytes = self._cipher(key).encrypt(nonce, data, bound_to)
        return nonce + sealed

    def _opened(self, key: bytes, data: bytes, bound_to: bytes, what: str) -> bytes:
        nonce = data[:NONCE_BYTES]
        try:
            plain: bytes = self._cipher(key).decrypt(nonce, data[NONCE_BYTES:], bound_to)
        except Exception as error:
            raise CorruptRecord(
                f"The data of {what} does not fit the key of its subject in {self._table.name}."
                f" {_SHARE_KEYS}"
            ) from error
        return plain

    def _writing_key(self, subject: str) -> bytes:
        with self.cached():
            if self.status(subject) == "missing":
                self._table.execute(_INSERT, subject, self._cipher.generate_key(KEY_BITS))
            key = self._key(subject)
        if key is None:
            raise SubjectErased(
                f"The key of subject {subject!r} was destroyed; nothing more is stored about it.",
                subject=subject,
            )
        return key

    def _key(self, subject: str) -> bytes | None:
        if not (rows := self._rows(subject)):
            raise SubjectKeyMissing(
                f"{self._table.name} has no key of the subject {subject!r}, and none was destroyed"
                f" there. Check that place. {_SHARE_KEYS}",
                subject=subject,
            )
        return None if rows[0][0] is None else bytes(rows[0][0])

    def _rows(self, subject: str) -> list[tuple[Any, ...]]:
        with self._lock:
            cache = {} if self._cache is None else self._cache
            if not cache.get(subject):
                select = "SELECT secret FROM {table} WHERE subject = ?"
                cache[subject] = self._table.execute(select, subject)
            return cache[subject]


def cached(keys: SubjectKeys | None) -> AbstractContextManager[None]:
    return nullcontext() if keys is None else keys.cached()


def _derived_key(purpose: bytes, keys: list[bytes]) -> bytes:
    return hashlib.sha256(purpose + b"".join(keys)).digest()


def _bound_to(subject: str, event_id: UUID) -> bytes:
    """Additional data that binds encrypted data to its event and subject."""
    return event_id.bytes + subject.encode()
