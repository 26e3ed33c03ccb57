"""Follows the metadata log, `__cluster/0`, from a shard without a replica, as a consumer.

It keeps a long poll open at the first shard of a node that holds a replica, and applies what
arrives. If that node does not answer, it asks the next one. If the log no longer holds its offset,
it fetches a snapshot of the metadata (the table) and continues after that.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.metadata.state_machine import MetadataStateMachine, apply_commands
from aegis_cluster.broker.replica.state import PartitionState
from aegis_cluster.cluster.metadata_table import MetadataTable
from aegis_cluster.errors import AegisError, OffsetOutOfRange
from aegis_cluster.ids import METADATA_LOG, RecordOffset
from aegis_cluster.limits import FETCH_BYTES_DEFAULT
from aegis_cluster.wire.batch import batch_header
from aegis_cluster.wire.frame import FrameKind, check_frame, frame_payload, iter_frames
from aegis_cluster.wire.messages.base import Results, read, read_result
from aegis_cluster.wire.messages.records import Fetch, FetchItem, FetchResult
from aegis_cluster.wire.protocol import Reply, buffer_at

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.transport import PeerKey
    from aegis_cluster.broker.reconcile.snapshot_transfer import SnapshotCopies
    from aegis_cluster.broker.replica.snapshots import ReceivedSnapshot

FETCH_WAIT_MS: Final = 2_000
FETCH_TIMEOUT_MS: Final = 4_000

log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class MetadataReader:
    """Keeps `table` up to date by long polls.

    on_caught_up: called when the table is as new as that of the node that answered.
    """

    env: Environment
    copies: SnapshotCopies
    on_change: Callable[[], None]
    on_caught_up: Callable[[], None]
    table: MetadataTable = field(default_factory=MetadataTable)
    _offset: RecordOffset = RecordOffset(0)  # noqa: RUF009 - a NewType call is a constant
    _asking: bool = False
    _candidate: int = 0

    def begin_at(self, table: MetadataTable, offset: RecordOffset) -> None:
        """Continue a table that has all commands before this offset."""
        self.table = table
        self._offset = offset

    def tick(self) -> None:
        """Start a fetch if none is pending and a node is connected."""
        key = None if self._asking else self._next_node()
        if key is not None:
            self._asking = True
            item = FetchItem(METADATA_LOG, self._offset, FETCH_BYTES_DEFAULT)
            request = Fetch(FETCH_WAIT_MS, [item])
            self.env.call(key, request, self._answered, wait_ms=FETCH_TIMEOUT_MS)

    def _next_node(self) -> PeerKey | None:
        # A node with a new disk may have a link to itself, which would answer within this call.
        peers = self.env.links.connected_peers()
        keys = [key for key in peers if key.shard == 0 and key != self.env.own_peer_key]
        return keys[self._candidate % len(keys)] if keys else None

    def _answered(self, reply: Reply | AegisError) -> None:
        self._asking = False
        try:
            if isinstance(reply, AegisError):
                raise reply
            (result,) = read(Results, reply.fields).results
            high_watermark = read_result(FetchResult, result).high_watermark
            moved = self._apply(bytes(buffer_at(reply.parts, 0, "frames")))
        except OffsetOutOfRange as error:
            if self._offset < int(error.details.get("log_start", 0)):
                self._fetch_table()
            else:
                self._candidate += 1  # that node is behind us
            return
        except (AegisError, IndexError, TypeError, ValueError) as error:
            log.debug("Reading the metadata failed: %s", error)
            self._candidate += 1
            return
        if moved:
            self.on_change()
        if self._offset >= high_watermark:
            self.on_caught_up()
        self.tick()

    def _fetch_table(self) -> None:
        """Fetch the whole table, because the log has dropped our offset."""
        key = self._next_node()
        if key is None:
            return
        self._asking = True
        state_machine = MetadataStateMachine()
        state = PartitionState(state_machine)

        def done(copied: ReceivedSnapshot | AegisError) -> None:
            self._asking = False
            if isinstance(copied, AegisError):
                log.debug("Fetching the metadata failed: %s", copied)
                self._candidate += 1
                return
            copied.loader.finish()  # `copied.package` is the snapshot's header
            self._take_over(state_machine.table, copied.package.high_watermark)

        self.copies.start(key, METADATA_LOG, state.loader(), done)

    def _take_over(self, table: MetadataTable, offset: RecordOffset) -> None:
        if table.index > self.table.index:
            self.table = table
            self._offset = max(self._offset, offset)
            self.on_change()
        else:
            self._candidate += 1  # it had nothing newer
        self.tick()

    def _apply(self, frames: bytes) -> bool:
        before = self.table.index
        for position, _ in iter_frames(frames):
            header = check_frame(METADATA_LOG, frames, position, previous_chain=None)
            if header.kind is not FrameKind.DATA:
                continue
            payload = frame_payload(frames, header, position)
            if header.index > self.table.index:
                apply_commands(self.table, header.index, payload)
            batch = batch_header(payload)
            self._offset = RecordOffset(batch.base_offset + batch.last_offset_delta + 1)
        return self.table.index != before
