"""A run of whole frames, as a log has them: a chunk of a backup, or a block in remote storage."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from aegis_cluster.errors import CorruptLog
from aegis_cluster.wire.frame import check_frame
from aegis_cluster.wire.gap import first_index

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId
    from aegis_cluster.storage.types import LogPoint
    from aegis_cluster.wire.frame import FrameHeader


def checked_frames(
    log_id: LogId, data: bytes, before: LogPoint, end: LogPoint, name: str
) -> Iterator[tuple[int, FrameHeader]]:
    """Yield the position and header of each frame. Raises `Corruption` unless the frames are whole,
    and lead from one point of the log to the other.

    name: of their file, for errors.
    """
    position = 0
    index = before.index
    chain = before.chain
    while position < len(data):
        header = check_frame(log_id, data, position, previous_chain=chain)
        if first_index(data, header, position) != index + 1:
            raise CorruptLog(f"{name} does not go on after frame {index}")
        yield position, header
        position += header.size
        index = header.index
        chain = header.chain
    if (index, chain) != (end.index, end.chain):
        raise CorruptLog(f"{name} does not end at frame {end.index}")
