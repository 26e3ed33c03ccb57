"""Reads the frames of a file that may be damaged, and continues after damaged parts.

The idea: recovery stops at the first damaged frame, because later ones may not be trusted. A person
who inspects a log, or recovers data from it, also needs the later frames. A frame's CRC covers its
log and index, so any position that looks like a frame header can be checked.

The rule it protects: every frame returned was once appended to this log, byte for byte.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.errors import CorruptRecord
from aegis_cluster.wire.frame import FrameHeader, check_frame, decode_header

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId

_HEADER_PATTERN: Final = re.compile(rb"\x01[\x01-\x1f]..[\x00\x01]\x00{3}", re.DOTALL)
"""Matches the version, kind, annotation size and flags in a frame's header."""
_PATTERN_POSITION: Final = 8
"""The position of these fields in the header."""


class ValidFrame(NamedTuple):
    """A frame whose checksums match.

    continues: whether its chain, the running hash over all frames so far, matches too.
    """

    position: int
    header: FrameHeader
    continues: bool


class Gap(NamedTuple):
    """Bytes from `position` to `end` that are not a frame of this log."""

    position: int
    end: int
    reason: str


def walk(
    log_id: LogId, data: bytes, position: int, previous_chain: bytes | None
) -> Iterator[ValidFrame | Gap]:
    """Yield all frames and gaps from `position` to the end of `data`, in order.

    previous_chain: chain of the frame before, or None if it is not known.
    """
    chain = previous_chain
    while position < len(data):
        try:
            header, continues = _proved(log_id, data, position, chain)
        except CorruptRecord as error:
            end = _next_good(log_id, data, position)
            yield Gap(position, end, str(error))
            position = end
            chain = None
            continue
        yield ValidFrame(position, header, continues)
        position += header.size
        chain = header.chain


def _proved(
    log_id: LogId, data: bytes, position: int, chain: bytes | None
) -> tuple[FrameHeader, bool]:
    try:
        header = check_frame(log_id, data, position, previous_chain=chain)
    except CorruptRecord:
        if chain is None:
            raise
        return check_frame(log_id, data, position, previous_chain=None), False
    return header, chain is not None


def _next_good(log_id: LogId, data: bytes, position: int) -> int:
    """Return the position of the next valid frame, or the end of the data if there is none.

    If the damaged frame's header still shows its size, the position after it is tried first. Then
    no search through users' data is needed.
    """
    end = _behind(data, position)
    if end is not None and _is_good(log_id, data, end):
        return end
    match = _HEADER_PATTERN.search(data, position + 1 + _PATTERN_POSITION)
    while match is not None:
        candidate = match.start() - _PATTERN_POSITION
        if _is_good(log_id, data, candidate):
            return candidate
        match = _HEADER_PATTERN.search(data, match.start() + 1)
    return len(data)


def _behind(data: bytes, position: int) -> int | None:
    try:
        return position + decode_header(data, position).size
    except CorruptRecord:
        return None


def _is_good(log_id: LogId, data: bytes, position: int) -> bool:
    try:
        check_frame(log_id, data, position, previous_chain=None)
    except CorruptRecord:
        return False
    return True
