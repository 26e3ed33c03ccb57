"""The snapshot of a log's state, in a file next to its segments.

The idea: the file also stores the state of the *log* at its index (term, running hash, next
offset), so a log can start just after a snapshot. A replica that is too far behind catches up this
way (Raft §7). A short body describes the snapshot, and any number of *slices* follow. Each slice is
a block with its own version and checksum, so a large state is written, sent and checked in chunks.
The owner of the state defines the content of body and slices. The file is a sequence of checked
blocks (see `checked_file`): one of kind `snapshot`, which states the number of slices, then the
slices. The first block also lists the runs (SSTables) that belong to the state (see `runs`), if
there are any.

The rule it protects: the file is complete and synced before it gets its final name, so a reader
finds either the old or the new snapshot, never a part.
"""

from __future__ import annotations

from dataclasses import astuple
from typing import TYPE_CHECKING, Final

from aegis_cluster import versions
from aegis_cluster.errors import CorruptLog
from aegis_cluster.storage.files.checked_file import decode_block, encode_checked, validating_body
from aegis_cluster.storage.files.disk import read_file
from aegis_cluster.storage.files.runs import open_run
from aegis_cluster.storage.types import LogPoint, RunRef, Snapshot

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId
    from aegis_cluster.storage.files.disk import Disk

SNAPSHOT_VERSION: Final = versions.SNAPSHOT_FILES.newest
SLICE_VERSION: Final = versions.SNAPSHOT_BLOCKS.newest
SNAPSHOT_KIND: Final = "snapshot"
SLICE_KIND: Final = "slice"
SNAPSHOT_NAME: Final = "snapshot"
TEMPORARY_NAME: Final = "snapshot.next"
"""The temporary name of a snapshot of our own state."""
INCOMING_NAME: Final = "snapshot.incoming"
"""The temporary name of a snapshot from another replica."""


def encode_slice(log_id: LogId, number: int, data: bytes) -> bytes:
    """Encode one slice for the file and for other replicas. Numbers start at 0."""
    return encode_checked(kind=SLICE_KIND, version=SLICE_VERSION, body=[log_id, number, data])


def decode_slice(block: bytes, log_id: LogId, number: int, *, path: str = "") -> bytes:
    """Decode a slice. Raises `CorruptLog` if it is damaged or not the expected one."""
    version, body, end = decode_block(block, 0, kind=SLICE_KIND, path=path)
    if version != SLICE_VERSION or end != len(block) or not isinstance(body, list):
        raise CorruptLog(f"{path}: a slice of version {version}", want=SLICE_VERSION)
    if len(body) != 3 or body[:2] != [log_id, number] or not isinstance(body[2], bytes):
        raise CorruptLog(f"{path}: not slice {number} of log {log_id}", have=body[:2])
    return body[2]


def snapshot_path(directory: str) -> str:
    """Return the path of a log's snapshot."""
    return f"{directory}/{SNAPSHOT_NAME}"


def write_temporary(
    disk: Disk, directory: str, log_id: LogId, snapshot: Snapshot, name: str = TEMPORARY_NAME
) -> None:
    """Write and sync the snapshot under a temporary name. `put_in_place` then renames it."""
    body = [log_id, list(snapshot.point), snapshot.installed, snapshot.body, len(snapshot.slices)]
    if snapshot.runs:
        body.append([astuple(ref) for ref in snapshot.runs])
    head = encode_checked(kind=SNAPSHOT_KIND, version=SNAPSHOT_VERSION, body=body)
    file = disk.open(f"{directory}/{name}", create=True)
    file.truncate(0)
    position = 0
    for block in (head, *snapshot.slices):
        file.pwrite(block, position)
        position += len(block)
    file.fdatasync()
    file.close()


def put_in_place(disk: Disk, directory: str, name: str = TEMPORARY_NAME) -> None:
    """Give the snapshot its final name. This is durable once the directory is synced."""
    disk.rename(f"{directory}/{name}", snapshot_path(directory))


def read_snapshot(disk: Disk, directory: str, log_id: LogId) -> Snapshot | None:
    """Return the log's snapshot, or None. Raises `CorruptLog` if it is damaged."""
    path = snapshot_path(directory)
    if not disk.exists(path):
        return None
    data = read_file(disk, path)
    version, body, position = decode_block(data, 0, kind=SNAPSHOT_KIND, path=path)
    if version != SNAPSHOT_VERSION:
        raise CorruptLog(f"{path}: unknown version {version} of a snapshot", path=path)
    with validating_body(path):
        owner, point, installed, body_values, count, *later = body
        if owner != log_id:
            raise CorruptLog(f"{path}: it belongs to log {owner}", want=log_id)
        slices = _read_slices(data, position, log_id, count, path)
        runs = tuple(RunRef(*fields) for fields in later[0]) if later else ()
        return Snapshot(LogPoint._make(point), body_values, installed, slices, runs)


def check_runs(disk: Disk, directory: str, snapshot: Snapshot, *, reads_all: bool) -> None:
    """Check the indexes of a snapshot's runs. Raises `CorruptLog`.

    reads_all: also check every block.
    """
    for ref in snapshot.runs:
        try:
            run = open_run(disk, directory, ref)
        except FileNotFoundError:
            raise CorruptLog(f"{directory}: run {ref.number} is missing", path=directory) from None
        for number in range(ref.blocks if reads_all else 0):
            run.read_block(number)


def _read_slices(
    data: bytes, position: int, log_id: LogId, count: int, path: str
) -> tuple[bytes, ...]:
    """Check the slices and return them as encoded blocks."""
    blocks: list[bytes] = []
    for number in range(count):
        _, _, end = decode_block(data, position, kind=SLICE_KIND, path=path)
        block = data[position:end]
        decode_slice(block, log_id, number, path=path)
        blocks.append(block)
        position = end
    if position != len(data):
        raise CorruptLog(f"{path}: something follows the last slice", path=path)
    return tuple(blocks)
