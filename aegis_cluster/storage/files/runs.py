"""A *run*: an immutable file of sorted rows (SSTable), for a table that outgrows memory.

The idea: a key begins with a *rank* of 8 bytes, big endian, which is usually the hash of a name.
Rows are sorted by key and cut into blocks. The first rank of each block stays in memory, so a
lookup reads one block. Layout, little endian:

    blocks      each a msgpack map of keys to values; rows with the same rank share a block
    ranks       8 bytes for each block, and then the last rank of the file
    positions   8 bytes for each block, and then the end of the blocks
    checksums   4 bytes for each block: its CRC-32C

The rule it protects: a snapshot has the checksum of the last three parts, the *index*. So neither a
damaged block nor another file of the same name is ever taken for rows.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.errors import CorruptLog
from aegis_cluster.storage.types import RunRef
from aegis_cluster.wire.crc import crc32c

if TYPE_CHECKING:
    from aegis_cluster.storage.files.disk import Disk, File

RANK_BYTES: Final = 8
RANKS_END: Final = 1 << 8 * RANK_BYTES
BLOCK_ROWS = 64
"""With usual names, a block has 4 KB, and the index takes a third of a byte for each row."""
_PREFIX: Final = "run-"

_encode: Final = msgspec.msgpack.Encoder().encode
_decode_block: Final = msgspec.msgpack.Decoder(dict[bytes, msgspec.Raw]).decode


def run_path(directory: str, number: int) -> str:
    return f"{directory}/{_PREFIX}{number}"


def parse_run_name(name: str) -> int | None:
    """Return the number in a file's name, or None if the file is not a run."""
    number = name.removeprefix(_PREFIX)
    return int(number) if number != name and number.isascii() and number.isdigit() else None


def key_of_name(name: str) -> bytes:
    encoded = name.encode()
    return blake2b(encoded, digest_size=RANK_BYTES).digest() + encoded


def name_of_key(key: bytes) -> str:
    return key[RANK_BYTES:].decode()


def key_of_rank(rank: int) -> bytes:
    return rank.to_bytes(RANK_BYTES, "big")


def rank_of_key(key: bytes) -> int:
    return int.from_bytes(key[:RANK_BYTES], "big")


def _index_layout(blocks: int) -> struct.Struct:
    return struct.Struct(f"<{blocks + 1}Q{blocks + 1}Q{blocks}I")


class SortedRun:
    """An open run. All reads block, and raise `CorruptLog` or `OSError`."""

    def __init__(self, file: File, path: str, ref: RunRef) -> None:
        self.ref = ref
        self.path = path
        self._file = file
        layout = _index_layout(ref.blocks)
        data = file.pread(layout.size, ref.index_position)
        if len(data) != layout.size or crc32c(data) != ref.index_crc:
            raise CorruptLog(f"{path}: checksum of the index", path=path)
        numbers = layout.unpack(data)
        self._ranks = array("Q", numbers[: ref.blocks])
        self.last_rank: int = numbers[ref.blocks]
        self._positions = array("Q", numbers[ref.blocks + 1 : 2 * ref.blocks + 2])
        self._checksums = array("I", numbers[2 * ref.blocks + 2 :])

    def get(self, key: bytes, rank: int) -> msgspec.Raw | None:
        """Return the encoded value of a key."""
        number = bisect_right(self._ranks, rank) - 1
        if number < 0 or rank > self.last_rank:
            return None
        block = self.read_block(number)
        return _decode_block(block).get(key) if key in block else None

    def read_block(self, number: int) -> bytes:
        position = self._positions[number]
        block = self._file.pread(self._positions[number + 1] - position, position)
        if crc32c(block) != self._checksums[number]:
            raise CorruptLog(f"{self.path}: checksum at byte {position}", path=self.path)
        return block

    def rank_after(self, low: int, rows: int) -> int:
        """Return a rank above `low` such that about this number of rows is between the two."""
        number = bisect_right(self._ranks, low) + rows // BLOCK_ROWS
        return self._ranks[number] if number < len(self._ranks) else RANKS_END

    def between(self, low: int, high: int) -> dict[bytes, msgspec.Raw]:
        """Return the rows with ranks from `low` to below `high`, in their order."""
        rows: dict[bytes, msgspec.Raw] = {}
        if low > self.last_rank:
            return rows
        first = max(0, bisect_right(self._ranks, low) - 1)
        last = bisect_left(self._ranks, high) - 1
        for number in range(first, last + 1):
            block = _decode_block(self.read_block(number))
            if number in (first, last):
                block = {key: row for key, row in block.items() if low <= rank_of_key(key) < high}
            rows.update(block)
        return rows


def open_run(disk: Disk, directory: str, ref: RunRef) -> SortedRun:
    """Open a run and check its index. Raises `CorruptLog` and `OSError`."""
    path = run_path(directory, ref.number)
    return SortedRun(disk.open(path), path, ref)


def find(runs: Sequence[SortedRun], key: bytes) -> Any:
    """Return the value in the newest run that has the key, or None. The oldest run comes first."""
    rank = rank_of_key(key)
    for run in reversed(runs):
        value = run.get(key, rank)
        if value is not None:
            return msgspec.msgpack.decode(value)
    return None


class RunWriter:
    """Writes one run, without a sync. Its methods raise `OSError`."""

    def __init__(self, file: File, path: str, number: int) -> None:
        self.file = file
        self.number = number
        self.rows = 0
        self._path = path
        self._ranks = array("Q")
        self._positions = array("Q", [0])
        self._checksums = array("I")
        self._last_rank = 0

    def add(self, rows: Mapping[bytes, object]) -> None:
        """Write rows in any order. Their ranks are above those of earlier calls."""
        keys = sorted(rows)
        position = self._positions[-1]
        blocks = []
        start = 0
        while start < len(keys):
            end = min(start + BLOCK_ROWS, len(keys))
            self._last_rank = rank_of_key(keys[end - 1])
            while end < len(keys) and rank_of_key(keys[end]) == self._last_rank:
                end += 1
            block = _encode({key: rows[key] for key in keys[start:end]})
            blocks.append(block)
            self._ranks.append(rank_of_key(keys[start]))
            self._positions.append(self._positions[-1] + len(block))
            self._checksums.append(crc32c(block))
            start = end
        if blocks:
            self.file.pwrite(b"".join(blocks), position)
            self.rows += len(keys)

    def finish(self) -> SortedRun:
        """Write the index, and return the run."""
        blocks = len(self._ranks)
        numbers = (*self._ranks, self._last_rank, *self._positions, *self._checksums)
        index = _index_layout(blocks).pack(*numbers)
        self.file.pwrite(index, self._positions[-1])
        ref = RunRef(self.number, self.rows, blocks, self._positions[-1], crc32c(index))
        return SortedRun(self.file, self._path, ref)
