"""Finds the files that remain after compaction has joined segments.

The idea: the joined file takes the name of the first of its segments in one step, and the others
are deleted afterwards. So after a crash, a segment that begins inside a compacted one is such a
leftover.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from aegis_cluster.errors import Corruption
from aegis_cluster.ids import NO_INDEX, LogIndex
from aegis_cluster.storage.log.scan import FrameScanner, segment_start
from aegis_cluster.storage.log.segment import (
    HEADER_BYTES,
    HandleCache,
    Segment,
    decode_segment_header,
    segment_name,
)

if TYPE_CHECKING:
    from aegis_cluster.storage.log.segment import LogDirectory


def replaced_segments(files: LogDirectory, bases: Sequence[LogIndex]) -> set[LogIndex]:
    """Return the segments that an earlier one includes.

    bases: their first indexes, in order.
    """
    replaced: set[LogIndex] = set()
    reached = NO_INDEX
    for base in bases:
        if base <= reached:
            replaced.add(base)
        elif base != bases[-1]:
            reached = _end_if_compacted(files, base)
    return replaced


def _end_if_compacted(files: LogDirectory, base: LogIndex) -> LogIndex:
    """Return the last readable index of a segment that compaction has written; 0 for others."""
    file = files.disk.open(f"{files.directory}/{segment_name(base)}")
    try:
        header = decode_segment_header(file.pread(HEADER_BYTES, 0))
    except Corruption:
        return NO_INDEX
    if not header.compactions or (header.log_id, header.base_index) != (files.log_id, base):
        return NO_INDEX
    segment = Segment(files.disk, files.directory, header, HandleCache(1))
    footer = segment.load_index().last
    if footer is not None and footer.is_footer and footer.position == file.size():
        return LogIndex(footer.index - 1)
    scanner = FrameScanner(files.log_id, file, segment_start(segment), file.size())
    with suppress(Corruption):  # recovery reports it
        while scanner.next():
            pass
    return scanner.boundary.before.index
