"""The fence of a partition: the number of its topic's last attempt to grow.

It is in the partition's own log, so that every later leader has it, however old its metadata is. A
leader takes no keyed batch until its metadata shows how that attempt has ended.
"""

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

FENCE: Final = "fence"
"""The key in the payload of a POSITION frame, and the name in a snapshot."""


class GrowthFence:
    """Keeps the newest fence; see `StateMachine`."""

    def __init__(self) -> None:
        self.committed = 0
        self.newest = 0
        """Also counts a fence that this leader has appended, and not committed yet."""

    def propose(self, attempt: int) -> bytes:
        """Return the payload of a frame that raises the fence, which holds from now on."""
        self.newest = max(self.newest, attempt)
        return bytes(msgpack.packb({FENCE: self.newest}))

    def apply(self, header: FrameHeader, batch: BatchHeader | None, data: memoryview) -> None:
        attempt = msgpack.unpackb(data).get(FENCE) if batch is None else None
        if attempt is not None:
            self.committed = attempt
            self.newest = max(self.newest, attempt)

    def transaction_ended(self, header: FrameHeader, marker: Marker) -> None:
        return

    def leadership_lost(self) -> None:
        self.newest = self.committed

    def open_transactions(self) -> Iterable[tuple[ProducerId, int]]:
        return ()

    def restored(self, restore: RestorePoint) -> None:
        return  # the metadata of a backup is from the same moment

    def slices(self) -> Iterator[list[Any]]:
        return iter([[self.committed]] if self.committed else [])

    def loader(self) -> SliceLoader:
        loaded = [0]

        def finish() -> None:
            self.committed = self.newest = int(loaded[-1])

        return SliceLoader(loaded.extend, finish)
