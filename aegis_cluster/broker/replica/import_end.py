"""The end of a partition's import from Kafka, as far as retention has to know it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final

import msgpack

from aegis_cluster.broker.replica.state_machine import SliceLoader

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.state_machine import RestorePoint
    from aegis_cluster.ids import ProducerId
    from aegis_cluster.wire.batch import BatchHeader
    from aegis_cluster.wire.frame import FrameHeader
    from aegis_cluster.wire.markers import Marker

IMPORT_END: Final = "import_end"
"""The key in the payload of a POSITION frame, and the name in a snapshot."""


def import_end_payload(read_to: int) -> bytes:
    return bytes(msgpack.packb({IMPORT_END: read_to}))


class ImportEnd:
    """Keeps the newest time and the lowest offset of these frames; see `StateMachine`."""

    def __init__(self) -> None:
        self.time_ms = 0
        """The time of the cutover; 0 if there was none."""
        self.read_to = 0
        """The records below this offset have timestamps, and no imported group needed them."""

    def apply(self, header: FrameHeader, batch: BatchHeader | None, data: memoryview) -> None:
        read_to = msgpack.unpackb(data).get(IMPORT_END) if batch is None else None
        if read_to is not None:
            self.read_to = min(read_to, self.read_to) if self.time_ms else read_to
            self.time_ms = header.time_ms

    def transaction_ended(self, header: FrameHeader, marker: Marker) -> None:
        return

    def leadership_lost(self) -> None:
        return

    def open_transactions(self) -> Iterable[tuple[ProducerId, int]]:
        return ()

    def restored(self, restore: RestorePoint) -> None:
        return

    def slices(self) -> Iterator[list[Any]]:
        return iter([[self.time_ms, self.read_to]] if self.time_ms else [])

    def loader(self) -> SliceLoader:
        loaded: list[list[Any]] = [[0, 0]]

        def finish() -> None:
            self.time_ms, self.read_to = map(int, loaded[-1])

        return SliceLoader(loaded.append, finish)
