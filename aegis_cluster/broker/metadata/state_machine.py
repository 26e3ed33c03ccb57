"""The metadata table that the log of `__cluster/0` builds up.

`table` holds what is committed, and is the same on every node. `ahead` also includes the commands
that this replica has appended as the controller but that are not committed yet. The controller
decides on `ahead`, so requests need not wait for each other. It is discarded when leadership is
lost.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from aegis_cluster.broker.replica.state_machine import SliceLoader, StateMachine
from aegis_cluster.cluster.metadata import CODEC, Command
from aegis_cluster.cluster.metadata_table import MetadataTable, TableLoader
from aegis_cluster.errors import CorruptRecord, invariant
from aegis_cluster.wire.batch import decode_batch

if TYPE_CHECKING:
    from aegis_cluster.broker.replica.state_machine import RestorePoint
    from aegis_cluster.ids import LogIndex, ProducerId
    from aegis_cluster.wire.batch import BatchHeader
    from aegis_cluster.wire.frame import FrameHeader


class MetadataStateMachine(StateMachine):
    """Applies the commands of committed frames to the table."""

    def __init__(self) -> None:
        self.table = MetadataTable()
        self._ahead: MetadataTable | None = None

    @property
    def ahead(self) -> MetadataTable:
        """The table as it will be once all pending commands are committed."""
        if self._ahead is None:
            self._ahead = self.table.copy()
        return self._ahead

    def appended(self, index: LogIndex, command: Command) -> None:
        """Record a command that the controller has just appended."""
        self.ahead.apply(index, command)

    def apply(self, header: FrameHeader, batch: BatchHeader | None, data: memoryview) -> None:
        apply_commands(self.table, header.index, data)
        if self._ahead is not None and self._ahead.index < header.index:
            self._ahead = None

    def leadership_lost(self) -> None:
        self._ahead = None

    def open_transactions(self) -> Iterable[tuple[ProducerId, int]]:
        return ()

    def restored(self, restore: RestorePoint) -> None:
        return

    def slices(self) -> Iterator[list[Any]]:
        return self.table.slices()

    def loader(self) -> SliceLoader:
        loader = TableLoader()

        def finish() -> None:
            self.table = loader.table
            self._ahead = None

        return SliceLoader(loader.add, finish)


def apply_commands(table: MetadataTable, index: LogIndex, payload: memoryview) -> None:
    """Apply one batch of `__cluster/0`, which holds one command."""
    records = decode_batch(payload)
    invariant(len(records) == 1, "a metadata frame holds one command", index=index)
    value = records[0].value
    if value is None:
        raise CorruptRecord(f"The metadata command at index {index} is empty.", index=index)
    table.apply(index, CODEC.decode(value))
