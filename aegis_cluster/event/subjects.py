"""Erasing personal data from events by destroying keys, without a change to any log.

The data of an event about a *subject* is encrypted with the subject's key, which is in a file
outside the log (crypto-shredding). Once the key is destroyed, nobody can read the data in any
replica, backup or snapshot of the log. Versions and positions stay. An erased subject never gets a
new key.
"""

from __future__ import annotations

import os
import secrets
import sqlite3
import threading
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.text.extras import install_command
from aegis_cluster.errors import CorruptRecord, Misuse
from aegis_cluster.errors import SubjectErased as SubjectErased
from aegis_cluster.host import owners

if TYPE_CHECKING:
    from pathlib import Path
    from uuid import UUID

NONCE_BYTES: Final = 12
KEY_BITS: Final = 256


class Erased:
    """Stands for data that cannot be decrypted, because its subject's key was destroyed or the
    `EventStore` has no `subject_keys`."""

    def get(self, _name: str, default: Any = None) -> Any:
        """Return `default`, as an empty mapping does, so that `apply` methods can read fields."""
        return default

    def __bool__(self) -> bool:
        return False

    def __repr__(self) -> str:
        return "ERASED"


ERASED: Final = Erased()


class SubjectKeys:
    """The encryption keys of subjects, in a SQLite file. Keep this file in as few backups as
    possible.

    It needs the extra `crypto` (`pip install 'aegis-cluster[crypto]'`). Any thread may use it.
    """

    def __init__(self, path: str | Path) -> None:
        """Use the keys at this path. Raises `Misuse` if the package `cryptography` is not
        installed."""
        try:
            from cryptography.hazmat.primitives.ciphers.aead import AESGCM
        except ImportError:
            raise Misuse(
                f"Keys of subjects need cryptography: {install_command('crypto')}."
            ) from None
        self._cipher = AESGCM
        self._lock = threading.Lock()
        # Under root, a new file is given to the owner of its directory.
        with owners.creating(path):
            os.close(os.open(path, os.O_CREAT | os.O_RDWR, 0o600))
        self._db = sqlite3.connect(path, check_same_thread=False, isolation_level=None)
        self._db.execute("PRAGMA secure_delete = ON")
        self._db.execute("PRAGMA synchronous = FULL")
        self._db.execute("PRAGMA fullfsync = ON")  # on macOS, past the drive's cache
        self._db.execute(
            "CREATE TABLE IF NOT EXISTS subject_key (subject TEXT PRIMARY KEY, secret BLOB)"
        )

    def close(self) -> None:
        """Close the file."""
        self._db.close()

    def destroy(self, subject: str) -> None:
        """Erase a subject: overwrite its key, and never create another one."""
        with self._lock:
            self._db.execute("INSERT OR REPLACE INTO subject_key VALUES (?, NULL)", (subject,))

    def encrypt(self, subject: str, event_id: UUID, data: bytes) -> bytes:
        """Encrypt data with the subject's key, which is created if necessary. Raises
        `SubjectErased`."""
        key = self._key(subject, make=True)
        if key is None:
            raise SubjectErased(
                f"The key of subject {subject!r} was destroyed; nothing more is stored about it.",
                subject=subject,
            )
        nonce = secrets.token_bytes(NONCE_BYTES)
        sealed: bytes = self._cipher(key).encrypt(nonce, data, _bound_to(subject, event_id))
        return nonce + sealed

    def decrypt(self, subject: str, event_id: UUID, data: bytes) -> bytes | None:
        """The decrypted data; None if the key is destroyed. Raises `CorruptRecord`."""
        key = self._key(subject, make=False)
        if key is None:
            return None
        nonce = data[:NONCE_BYTES]
        sealed = data[NONCE_BYTES:]
        try:
            plain: bytes = self._cipher(key).decrypt(nonce, sealed, _bound_to(subject, event_id))
        except Exception as error:
            raise CorruptRecord(
                f"The data of event {event_id} does not fit the key of subject {subject!r}."
            ) from error
        return plain

    def _key(self, subject: str, *, make: bool) -> bytes | None:
        with self._lock:
            if make:
                self._db.execute(
                    "INSERT OR IGNORE INTO subject_key VALUES (?, ?)",
                    (subject, self._cipher.generate_key(KEY_BITS)),
                )
            row = self._db.execute(
                "SELECT secret FROM subject_key WHERE subject = ?", (subject,)
            ).fetchone()
            return None if row is None else row[0]


def _bound_to(subject: str, event_id: UUID) -> bytes:
    """Additional data that binds encrypted data to its event and subject."""
    return event_id.bytes + subject.encode()
