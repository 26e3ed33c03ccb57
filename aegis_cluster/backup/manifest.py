"""The manifest, which lists all that belongs to one backup.

    backups/000007-3fa9c2d1     a manifest: a checksummed file around compressed msgpack
    chunks/9b/9b1c…             frames or a part of a state, named by their SHA-256
    running/create-5e0b77aa     a command that is at work

The rules it protects: a manifest is written after all its chunks, and needs no other manifest. A
chunk never changes, so any number of backups can share it.

A backup holds each Raft log up to the cut, a consistent point across all logs: its frames, and a
snapshot of its state in parts (slices).
"""

import hashlib
import re
import zlib
from collections.abc import Iterator
from typing import Final

import msgspec

from aegis_cluster import versions
from aegis_cluster.errors import CorruptLog, UnsupportedVersion
from aegis_cluster.ids import LogId, TopicPartition
from aegis_cluster.storage.files.checked_file import decode_checked, encode_checked
from aegis_cluster.storage.types import LogPoint

MANIFESTS: Final = "backups"
CHUNKS: Final = "chunks"
NAME: Final = re.compile(r"\d{6,18}-[0-9a-f]{8}")
"""The name of a backup: its number, and a token for two that end at the same time."""
_KIND: Final = "backup"
_DIGEST_BYTES: Final = 16


class BackupChunk(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One file of data."""

    digest: bytes
    size: int

    @property
    def path(self) -> str:
        text = self.digest.hex()
        return f"{CHUNKS}/{text[:2]}/{text}"


class FrameRun(BackupChunk, frozen=True):
    """A chunk of whole frames, as the log has them.

    end: the log after the last of them.
    """

    end: LogPoint


class SavedState(msgspec.Struct, array_like=True, frozen=True):
    """The state of a log up to the index `state_index`.

    package: the encoded header of the snapshot.
    chunks: each a compressed list of slices.
    """

    state_index: int
    package: bytes
    chunks: list[BackupChunk]


class SavedLog(msgspec.Struct, array_like=True, frozen=True):
    """One log up to the cut. The cluster's own logs have only their state.

    begin: the log before the first run.
    compacted_to: compaction has rewritten or removed no later index, and the state includes it.
    doubtful_from: no record below this offset is aborted or undecided.
    """

    log_id: LogId
    topic: str
    partition: int
    begin: LogPoint
    runs: list[FrameRun]
    state: SavedState
    compacted_to: int
    doubtful_from: int

    @property
    def name(self) -> TopicPartition:
        return TopicPartition(self.topic, self.partition)

    @property
    def end(self) -> LogPoint:
        """The log at the cut."""
        return self.runs[-1].end if self.runs else self.begin

    @property
    def size(self) -> int:
        return sum(chunk.size for chunk in self.chunks())

    def chunks(self) -> list[BackupChunk]:
        """Return its chunks in the order in which they are read."""
        return [*self.state.chunks, *self.runs]


class Manifest(msgspec.Struct, array_like=True, omit_defaults=True, frozen=True):
    """One backup.

    time_ms: of the cut.
    release: the release whose formats the cluster wrote.
    program: the version that took it.
    written_bytes: the size of the chunks that it has added.
    logs: by id.
    had_keys: whether native clients needed a key pair; None in backups of release 0.3.
    lacks: describes the records that were left out, because remote storage had lost an object.
    """

    name: str
    cluster_id: str
    time_ms: int
    release: int
    program: str
    written_bytes: int
    logs: list[SavedLog]
    had_keys: bool | None = None
    lacks: tuple[str, ...] = ()

    @property
    def size(self) -> int:
        """The bytes that a restore reads."""
        return sum(log.size for log in self.logs)

    def chunks(self) -> Iterator[BackupChunk]:
        for log in self.logs:
            yield from log.chunks()


def digest_of(data: bytes | bytearray) -> bytes:
    return hashlib.sha256(data).digest()[:_DIGEST_BYTES]


def number_of(name: str) -> int:
    return int(name.partition("-")[0])


def encode_manifest(manifest: Manifest) -> bytes:
    body = zlib.compress(msgspec.msgpack.encode(manifest))
    return encode_checked(kind=_KIND, version=versions.BACKUPS.newest, body=body)


def decode_manifest(data: bytes, name: str) -> Manifest:
    """Decode a manifest. Raises `CorruptLog`, `UnsupportedVersion`."""
    path = f"{MANIFESTS}/{name}"
    try:
        version, body = decode_checked(data, kind=_KIND)
    except CorruptLog as error:
        raise CorruptLog(f"{path} is cut off or has changed") from error
    if version > versions.BACKUPS.newest:
        raise _too_new(name)
    try:
        manifest = msgspec.msgpack.decode(zlib.decompress(body), type=Manifest)
    except (TypeError, zlib.error, msgspec.DecodeError, UnicodeDecodeError) as error:
        raise CorruptLog(f"{path} is malformed: {error}") from error
    if manifest.name != name:
        raise CorruptLog(f"{path} is the manifest of another backup")
    if manifest.release > versions.NEWEST:
        raise _too_new(name)
    return manifest


def _too_new(name: str) -> UnsupportedVersion:
    return UnsupportedVersion(
        f"Backup {number_of(name)} is of a newer release than {versions.PROGRAM}. Install the"
        " newest aegis-cluster."
    )


def encode_slices(slices: list[bytes]) -> bytes:
    """Return the chunk for a part of a state."""
    return zlib.compress(msgspec.msgpack.encode(slices), 1)


def decode_slices(data: bytes) -> list[bytes]:
    """Decode the slices of a state. Raises `CorruptLog`."""
    try:
        return msgspec.msgpack.decode(zlib.decompress(data), type=list[bytes])
    except (zlib.error, msgspec.DecodeError) as error:
        raise CorruptLog(f"a state is malformed: {error}") from error
