"""The shard's write-ahead journal, which makes writes to many logs durable with one fdatasync.

A *round* is one group commit, with the new frames and Raft hard states of all logs. A log's *chain*
is the running hash of its frames. A *claim* records that a log's own segment file was synced up to
an index.

The idea: two preallocated files are used in turn. A *generation* of rounds fills one of them from
its start. A checkpoint begins the next generation in the other file, and frees the old file when it
is durable. A file grows if a generation needs more, and then keeps its size. A round starts at a
multiple of 512 bytes, so a torn round shares no sector with a synced one. Generations and round
numbers only rise, so rounds that remain from an older generation are recognised. Layout of a round,
little endian:

    bytes  0..7   magic          b"AEGISJRN"
    bytes  8..9   version        1
    bytes 10..11  reserved       0
    bytes 12..15  header crc     CRC-32C of bytes 16..63, seeded with the version
    bytes 16..23  generation     even ones live in journal-a, odd ones in journal-b
    bytes 24..31  round number
    bytes 32..39  synced up to   every round up to this number was durable when this was written
    bytes 40..43  body size
    bytes 44..47  body crc
    bytes 48..51  claims         how many come first in the body
    bytes 52..55  items          how many follow
    bytes 56..63  reserved       0
    body          claims (log, durable index), then items: type, log, number, size, bytes

The rules it protects: a damaged round at or below a later `synced up to` is a loss of durable data.
A damaged round above all of them is a torn tail, whatever follows it. Header and body have separate
CRCs, so `synced up to` counts even if the rest of its round is torn.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from enum import IntEnum
from functools import reduce
from itertools import starmap
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster import versions
from aegis_cluster.errors import CorruptLog, InvariantBroken, invariant
from aegis_cluster.ids import LogId, LogIndex, Member, NodeId, RecordOffset, Term
from aegis_cluster.limits import JOURNAL_BYTES
from aegis_cluster.storage.files.checked_file import pack_body, unpack_body
from aegis_cluster.storage.files.reserve import NO_SPACE
from aegis_cluster.storage.types import HardState, LogPoint
from aegis_cluster.wire.crc import crc32c, crc32c_extend

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Buffer, File

JOURNAL_VERSION: Final = versions.JOURNALS.newest
SECTOR_BYTES: Final = 512
JOURNAL_NAMES: Final = ("journal-a", "journal-b")
_MAGIC: Final = b"AEGISJRN"
_VERSION: Final = struct.Struct("<8sHHI")
_VERSION_CRC: Final = crc32c(JOURNAL_VERSION.to_bytes(4, "little"))
_NUMBERS: Final = struct.Struct("<QQQIIIIQ")
_CHUNK_BYTES: Final = 1 << 20
HEADER_BYTES: Final = _VERSION.size + _NUMBERS.size
_CLAIM: Final = struct.Struct("<QQ")
_CLAIM_BYTES: Final = _CLAIM.size
_ITEM: Final = struct.Struct("<B3xIQQ")
_ITEM_BYTES: Final = _ITEM.size
_ZEROS: Final = bytes(SECTOR_BYTES)


class ItemType(IntEnum):
    """The type of an item in a round."""

    FRAMES = 1
    """Whole frames. number: index of the first."""
    TRUNCATE = 2
    """A truncation. number: the first index to remove."""
    HARD_STATE = 3
    """A hard state. number: term; bytes: msgpack of the vote, [node, incarnation] or nil."""
    RESET = 4
    """A new start of the log. number: index before it; bytes: msgpack [term, chain, offset]."""


_FRAMES: Final = ItemType.FRAMES


class Item(NamedTuple):
    """One decoded item."""

    type: ItemType
    log_id: LogId
    number: int
    data: memoryview


class DirectSyncRecord(NamedTuple):
    """Records that a segment was synced directly up to this index."""

    log_id: LogId
    durable: LogIndex


class RoundHeader(NamedTuple):
    """The fixed part of a round."""

    generation: int
    number: int
    synced_up_to: int
    body_size: int
    body_crc: int
    claims: int
    items: int


class RoundBuilder:
    """Builds the body of one round without copying frames."""

    __slots__ = ("_parts", "claims", "items", "size")

    def __init__(self, claims: Sequence[DirectSyncRecord] = ()) -> None:
        self.claims = list(claims)
        self.size = 0
        """The size of the items so far."""
        self.items = 0
        self._parts: list[bytes] = []

    def add_frames(self, log_id: LogId, first: LogIndex, frames: Sequence[bytes]) -> None:
        """Add consecutive frames."""
        self._add(_FRAMES, log_id, first, frames)

    def add_truncate(self, log_id: LogId, from_index: LogIndex) -> None:
        """Add the removal of frames at or above `from_index`."""
        self._add(ItemType.TRUNCATE, log_id, from_index, ())

    def add_hard_state(self, log_id: LogId, state: HardState) -> None:
        """Add a log's term and vote."""
        self._add(ItemType.HARD_STATE, log_id, state.term, (pack_body(state.vote),))

    def add_reset(self, log_id: LogId, begin: LogPoint) -> None:
        """Add a new start of the log after `begin`."""
        body = pack_body([begin.term, begin.chain, begin.offset])
        self._add(ItemType.RESET, log_id, begin.index, (body,))

    def _add(self, kind: ItemType, log_id: LogId, number: int, parts: Sequence[bytes]) -> None:
        size = sum(map(len, parts))
        self._parts.append(_ITEM.pack(kind, size, log_id, number))
        self._parts += parts
        self.size += _ITEM_BYTES + size
        self.items += 1

    def encode(self, *, generation: int, number: int, synced_up_to: int) -> list[Buffer]:
        """Return all buffers to write, padded to whole sectors."""
        claims = b"".join(starmap(_CLAIM.pack, self.claims)) if self.claims else b""
        crc = reduce(crc32c_extend, self._parts, crc32c(claims))
        body = len(claims) + self.size
        numbers = _NUMBERS.pack(
            generation, number, synced_up_to, body, crc, len(self.claims), self.items, 0
        )
        header = _VERSION.pack(_MAGIC, JOURNAL_VERSION, 0, _header_crc(numbers)) + numbers
        padding = _ZEROS[: -(HEADER_BYTES + body) % SECTOR_BYTES]
        return [header + claims, *self._parts, padding]


def round_bytes(body_size: int, claims: int) -> int:
    """Return the bytes that a round takes in the journal."""
    size = HEADER_BYTES + claims * _CLAIM_BYTES + body_size
    return size + -size % SECTOR_BYTES


def item_bytes(data_size: int) -> int:
    """Return the bytes that an item takes in a round."""
    return _ITEM_BYTES + data_size


def _header_crc(numbers: bytes) -> int:
    return crc32c_extend(_VERSION_CRC, numbers)


def decode_round_header(data: Buffer, position: int) -> RoundHeader | None:
    """Return the header at this position, or None if there is no valid one."""
    if position + HEADER_BYTES > len(data):
        return None
    magic, version, reserved, crc = _VERSION.unpack_from(data, position)
    numbers = bytes(data[position + _VERSION.size : position + HEADER_BYTES])
    if magic != _MAGIC or version != JOURNAL_VERSION or reserved:
        return None
    if _header_crc(numbers) != crc:
        return None
    return RoundHeader._make(_NUMBERS.unpack(numbers)[:7])


class ScannedRound(NamedTuple):
    """A round with a valid header that was found in a file."""

    header: RoundHeader
    file: str
    position: int
    body: memoryview | None
    """The body; None if it is damaged."""


def read_journal(file: File) -> bytes:
    """Return the content of a file without most of the zeros at its end."""
    zeros = bytes(_CHUNK_BYTES)
    chunks: list[bytes] = []
    left_out = 0
    for position in range(0, file.size(), _CHUNK_BYTES):
        chunk = file.pread(_CHUNK_BYTES, position)
        if chunk == zeros[: len(chunk)]:
            left_out += len(chunk)
            continue
        chunks += [bytes(left_out), chunk]
        left_out = 0
    return b"".join(chunks)


def scan_journal(data: bytes, *, file: str, generation_min: int) -> list[ScannedRound]:
    """Return every round of these generations in a file, including those after damaged ones.

    data: content of the file; zeros at its end may be missing.
    """
    rounds: list[ScannedRound] = []
    position = 0
    while position + HEADER_BYTES <= len(data):
        header = decode_round_header(data, position)
        if header is None or header.generation < generation_min:
            position = _next_magic(data, position + 1)
            continue
        body = _body(data, position, header)
        rounds.append(ScannedRound(header, file, position, body))
        position += round_bytes(header.body_size, 0) if body is not None else SECTOR_BYTES
    return rounds


def _next_magic(data: bytes, start: int) -> int:
    """Return the next sector that begins like a round, or the end of the file."""
    position = data.find(_MAGIC, start)
    while position >= 0 and position % SECTOR_BYTES:
        position = data.find(_MAGIC, position + 1)
    return position if position >= 0 else len(data)


def _body(data: bytes, position: int, header: RoundHeader) -> memoryview | None:
    if header.body_size > JOURNAL_BYTES:
        return None
    start = position + HEADER_BYTES
    body = data[start : start + header.body_size].ljust(header.body_size, b"\0")
    if crc32c(body) != header.body_crc:
        return None
    return memoryview(body)


def round_claims(scanned: ScannedRound) -> list[DirectSyncRecord]:
    """Return the claims of a valid round: the segments that were synced directly."""
    body = scanned.body
    invariant(body is not None, "only a good round is read")
    end = scanned.header.claims * _CLAIM_BYTES
    return [
        DirectSyncRecord(LogId(log_id), LogIndex(durable))
        for log_id, durable in _CLAIM.iter_unpack((body or b"")[:end])
    ]


def round_items(scanned: ScannedRound) -> Iterator[Item]:
    """Yield the items of a valid round in order. Raises `CorruptLog`."""
    body = scanned.body or memoryview(b"")
    position = scanned.header.claims * _CLAIM_BYTES
    for _ in range(scanned.header.items):
        kind, size, log_id, number = _ITEM.unpack_from(body, position)
        position += _ITEM_BYTES
        if position + size > len(body):
            raise CorruptLog("an item leaves its round", round=scanned.header.number)
        yield Item(ItemType(kind), LogId(log_id), number, body[position : position + size])
        position += size


def item_hard_state(item: Item) -> HardState:
    """Decode a HARD_STATE item."""
    vote = unpack_body(bytes(item.data))
    return HardState(Term(item.number), Member(NodeId(vote[0]), vote[1]) if vote else None)


def item_reset(item: Item) -> LogPoint:
    """Decode a RESET item."""
    term, chain, offset = unpack_body(bytes(item.data))
    return LogPoint(LogIndex(item.number), Term(term), chain, RecordOffset(offset))


class Journal:
    """The two journal files, their sizes, and the position of the next round.

    bytes_max: the size to which each file may grow.
    """

    def __init__(self, files: Sequence[File], sizes: list[int], bytes_max: int) -> None:
        self._files = files
        self._sizes = sizes
        self._bytes_max = bytes_max
        self._may_take = bytes_max
        self.used = 0
        """The bytes written in this generation."""
        self.generation = 0
        self.file = files[0]
        """The file of this generation."""
        self.free_bytes = sizes[0]
        """The bytes left in it."""
        self.last_round = 0
        """The number of the newest round."""

    @property
    def is_half_full(self) -> bool:
        """Whether half of what this generation may take is used."""
        return self.used * 2 > self._may_take

    def growth_for(self, size: int) -> int:
        """Return the number of bytes by which to extend this generation's file for a round of
        `size` bytes; 0 if it has space, or may not grow."""
        if size <= self.free_bytes:
            return 0
        have = self._sizes[self.generation % 2]
        return max(0, min(max(have, size - self.free_bytes), self._bytes_max - have))

    def grow(self, more: int) -> bool:
        """Extend this generation's file. Returns False if the disk has no space.

        Then neither file grows until the next start, because an attempt may briefly take the space
        that other writes need.
        """
        have = self._sizes[self.generation % 2]
        try:
            self.file.allocate(have + more)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            with suppress(OSError):  # the file may stay longer
                self.file.truncate(have)
            self._bytes_max = have
            return False
        self._sizes[self.generation % 2] += more
        self.free_bytes += more
        return True

    def stay(self) -> None:
        """Expect no growth in this generation, so that a checkpoint frees space in time."""
        self._may_take = self._sizes[self.generation % 2]

    def start_generation(self, generation: int) -> None:
        """Continue at the start of the other file. The caller ensures that it is free."""
        invariant(generation > self.generation, "generations rise", have=self.generation)
        self.generation = generation
        self._may_take = max(self._bytes_max, self._sizes[generation % 2])
        self.file = self._files[generation % 2]
        self.free_bytes = self._sizes[generation % 2]
        self.used = 0

    def wipe(self) -> None:
        """Overwrite the rounds of earlier generations in the file of a new one, without a sync."""
        invariant(not self.used, "a file is wiped before its first round")
        size = len(read_journal(self.file))
        for position in range(0, size, _CHUNK_BYTES):
            self.file.pwrite(bytes(min(_CHUNK_BYTES, size - position)), position)

    def write(self, builder: RoundBuilder, *, synced_up_to: int) -> int:
        """Write one round without a sync. Returns its number."""
        number = self.last_round + 1
        data = builder.encode(generation=self.generation, number=number, synced_up_to=synced_up_to)
        size = sum(map(len, data))
        if size > self.free_bytes or synced_up_to >= number:
            raise InvariantBroken(
                "a round fits, and follows the synced ones", have=(size, synced_up_to)
            )
        self.file.pwritev(data, self.used)
        self.used += size
        self.free_bytes -= size
        self.last_round = number
        return number
