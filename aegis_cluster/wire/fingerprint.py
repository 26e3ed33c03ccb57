"""Fingerprints, which distinguish frames that have had the same offsets.

A restore, a recovery or a disk's snapshot takes a log back, and offsets and terms then repeat.
A fingerprint is a number of 63 bits, so it fits a column of any database:

    bits 20..62   the frame's append time
    bits  1..19   of its chained hash, which covers all frames before it; 0: not known
    bit   0       its reader has seen that its transaction was committed

Where the frame is gone, its time is compared with the times of its term. 0 is no fingerprint.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from operator import itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from aegis_cluster.wire.frame import FrameHeader

COMMITTED: Final = 1
_TIME_SHIFT: Final = 20
_TIME_MAX: Final = 2**43 - 1
_CHAIN: Final = (1 << _TIME_SHIFT) - 2


class TermSpan(NamedTuple):
    """The batches of one term: their first offset, and the first and last append time."""

    offset: int
    first_ms: int
    last_ms: int
    term: int


def of_frame(header: FrameHeader) -> int:
    return of_time(header.time_ms) | int.from_bytes(header.chain) & _CHAIN


def of_time(appended: int) -> int:
    """The fingerprint for any frame of the term that has appended one at this time. With
    `COMMITTED`, it is that of the frame itself, as its producer knows it."""
    return appended << _TIME_SHIFT if 0 < appended <= _TIME_MAX else 0


def time_of(fingerprint: int) -> int:
    return fingerprint >> _TIME_SHIFT


def differ(seen: int, stored: int) -> bool:
    """Whether a reader has certainly seen another frame than the stored one."""
    if seen & _CHAIN:
        return stored not in (0, seen & ~COMMITTED)
    return bool(seen & COMMITTED and stored) and time_of(seen) != time_of(stored)


def span_before(spans: Sequence[TermSpan], offset: int) -> TermSpan | None:
    """The term of the record before an offset; None if it is older than all."""
    count = bisect_left(spans, offset, key=itemgetter(0))
    return spans[count - 1] if count else None


def fits(spans: Sequence[TermSpan], offset: int, fingerprint: int) -> bool:
    """Whether the record before an offset can have been appended at a fingerprint's time."""
    time_ms = time_of(fingerprint)
    if not time_ms or not spans:
        return True
    span = span_before(spans, offset)
    if span is None:
        return time_ms <= spans[0].last_ms
    return span.first_ms <= time_ms <= span.last_ms
