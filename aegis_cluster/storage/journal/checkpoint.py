"""Checkpoints of a shard: for each log, what was durable in its segments at one moment.

The idea: a checkpoint states the last journal round (group commit) that it covers and the journal's
next generation (the rounds between two checkpoints), so recovery replays only later rounds. Two
files, the slots, are written in turn, each with a sequence number and a CRC, so a torn write leaves
the other one intact. Layout of a slot, little endian:

    bytes  0..7   magic      b"AEGISCKP"
    bytes  8..9   version    1
    bytes 10..11  reserved   0
    bytes 12..15  crc        CRC-32C of the rest, seeded with the version
    bytes 16..23  sequence   the higher of the two good slots counts
    bytes 24..31  body size
    bytes 32..    body       msgpack

The rule it protects: a slot is written only after everything that it describes was synced.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

import msgpack
import msgspec

from aegis_cluster import versions
from aegis_cluster.errors import CorruptLog
from aegis_cluster.ids import NO_INDEX, LogId, LogIndex, RecordOffset
from aegis_cluster.storage.files.checked_file import pack_body, unpack_body, validating_body
from aegis_cluster.storage.types import Damage, HardState, LogPoint  # noqa: TC001 - msgspec reads types
from aegis_cluster.wire.crc import crc32c

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Disk, File

CHECKPOINT_VERSION: Final = versions.CHECKPOINTS.newest
SLOT_NAMES: Final = ("checkpoint-a", "checkpoint-b")
PAGE_BYTES = 4096
"""The unit in which a slot is rewritten. Tests change it."""
_MAGIC: Final = b"AEGISCKP"
_HEAD: Final = struct.Struct("<8sHHI")
_NUMBERS: Final = struct.Struct("<QQ")
_BODY_AT: Final = _HEAD.size + _NUMBERS.size


class LastSegment(NamedTuple):
    """The end of the durable part of a log. The base index and size are for reports."""

    watermark: LogIndex = NO_INDEX
    """The last durable index: `durable.index`, or a higher one in a damaged log."""
    base_index: LogIndex = NO_INDEX
    size: int = 0


class LogState(NamedTuple):
    """One log in a checkpoint. The fields are stored in this order."""

    log_id: LogId
    hard_state: HardState
    durable: LogPoint
    """The end of the durable frames in the segments: index, term, running hash, next offset."""
    first_index: LogIndex
    """The first index of the log. Older segments were dropped on purpose."""
    commit_index: LogIndex
    """A lower bound of the commit index."""
    log_starts: tuple[tuple[LogIndex, RecordOffset], ...] = ()
    last: LastSegment = LastSegment()
    damage: Damage | None = None
    memberships: tuple[tuple[LogIndex, bytes], ...] = ()
    """The index and payload of each MEMBERSHIP frame that still matters. This package does not
    interpret them. The field is not stored if there are none.
    """


@dataclass(frozen=True, slots=True)
class CheckpointState:
    """The content of one slot."""

    sequence: int
    shard: int
    shards: int
    generation: int
    """The first journal generation that is not covered."""
    round: int
    """The last journal round that is covered."""
    logs: tuple[LogState, ...]


def pack_log(state: LogState) -> bytes:
    """Encode one log for the body. The store keeps the result until the log changes."""
    return pack_body(state if state.memberships else state[:-1])


def encode_checkpoint(state: CheckpointState) -> bytes:
    """Return the bytes of a slot."""
    heading = (state.shard, state.shards, state.generation, state.round)
    return join_checkpoint(state.sequence, heading, [pack_log(log) for log in state.logs])


def join_checkpoint(
    sequence: int, heading: tuple[int, int, int, int], logs: Sequence[bytes]
) -> bytes:
    """Return the bytes of a slot from logs that are already encoded.

    heading: shard, number of shards, generation and round, as in `CheckpointState`.
    """
    packer = msgpack.Packer()
    parts = [packer.pack_array_header(len(heading) + 1), *map(packer.pack, heading)]
    body = b"".join([*parts, packer.pack_array_header(len(logs)), *logs])
    rest = _NUMBERS.pack(sequence, len(body)) + body
    return _HEAD.pack(_MAGIC, CHECKPOINT_VERSION, 0, _crc(CHECKPOINT_VERSION, rest)) + rest


def _crc(version: int, rest: bytes) -> int:
    return crc32c(version.to_bytes(4, "little") + rest)


def decode_checkpoint(data: bytes) -> CheckpointState:
    """Decode the slot at the start of the data. Raises `CorruptLog` if it is damaged."""
    if len(data) < _BODY_AT:
        raise CorruptLog("too short for a checkpoint", have=len(data))
    magic, version, reserved, crc = _HEAD.unpack_from(data)
    if magic != _MAGIC or version != CHECKPOINT_VERSION or reserved:
        raise CorruptLog("unknown checkpoint format", version=version)
    sequence, size = _NUMBERS.unpack_from(data, _HEAD.size)
    rest = data[_HEAD.size : _BODY_AT + size]
    if _crc(version, rest) != crc:
        raise CorruptLog("checkpoint checksum", sequence=sequence)
    body = unpack_body(data[_BODY_AT : _BODY_AT + size])
    with validating_body("checkpoint"):
        shard, shards, generation, last_round, logs = body
        known = [fields[: len(LogState._fields)] for fields in logs]
        states = msgspec.convert(known, tuple[LogState, ...])
    return CheckpointState(sequence, shard, shards, generation, last_round, states)


def slot_of(sequence: int) -> int:
    """Return the slot for a checkpoint, which is never that of the previous one."""
    return sequence % 2


def write_changed_pages(slot: File, data: bytes) -> None:
    """Write only the pages that differ from the slot's, which must be durable. So the cost follows
    the number of changed logs, unless the entry of one has changed its length."""
    if len(data) <= 2 * PAGE_BYTES:  # the heading and one log may take as much
        slot.pwrite(data, 0)
        return
    old = slot.pread(len(data), 0)
    for start in range(0, len(data), PAGE_BYTES):
        page = data[start : start + PAGE_BYTES]
        if page != old[start : start + PAGE_BYTES]:
            slot.pwrite(page, start)


def _read_slot(data: bytes) -> CheckpointState | CorruptLog | None:
    try:
        return decode_checkpoint(data) if data.strip(b"\0") else None
    except CorruptLog as error:
        return error


class CheckpointSlots:
    """The two checkpoint files of a shard."""

    def __init__(self, disk: Disk, directory: str) -> None:
        self._disk = disk
        self._directory = directory
        self._files: list[File | None] = [None, None]
        self.contents: dict[str, CheckpointState | CorruptLog | None] = {}
        """The content of the slots by name. None if a slot is empty."""

    def _path(self, slot: int) -> str:
        return f"{self._directory}/{SLOT_NAMES[slot]}"

    def load(self) -> CheckpointState | None:
        """Return the newest valid checkpoint. `contents` then has the content of each slot."""
        for slot, name in enumerate(SLOT_NAMES):
            if self._disk.exists(self._path(slot)):
                file = self._files[slot] = self._disk.open(self._path(slot))
                self.contents[name] = _read_slot(file.pread(file.size(), 0))
        good = [slot for slot in self.contents.values() if isinstance(slot, CheckpointState)]
        return max(good, key=lambda state: state.sequence, default=None)

    @property
    def errors(self) -> list[str]:
        """Descriptions of damaged slots."""
        return [
            f"{name}: {slot}"
            for name, slot in self.contents.items()
            if isinstance(slot, CorruptLog)
        ]

    def prepare(self) -> None:
        """Create both files, so that writing a checkpoint adds no name to the directory."""
        for slot in range(len(SLOT_NAMES)):
            if self._files[slot] is None:
                self._files[slot] = self._disk.open(self._path(slot), create=True)
        self._disk.sync_dir(self._directory)

    def file(self, sequence: int) -> File:
        """Return the file for the checkpoint with this sequence number."""
        file = self._files[slot_of(sequence)]
        if file is None:
            raise CorruptLog("checkpoint slots are prepared first", path=self._directory)
        return file
