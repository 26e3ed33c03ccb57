"""Finds out which rows of a snapshot the routers of an outbox have published before.

The idea: the feed is their memory, so every router gets the same answer. A router publishes an
outbox table's rows from the change feed as messages. The connectors' metadata topic (the control
topic) has the checkpoint at which the first one began. If the feed does not continue there, it has
forgotten rows.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from aegis_cluster.cdc.control_topic import OUTBOX_STARTS, newest, store
from aegis_cluster.cdc.envelope import change_from
from aegis_cluster.cdc.events import Delete, Insert
from aegis_cluster.cdc.feed_follower import POLL_TIMEOUT_S
from aegis_cluster.cdc.publisher import POLL_RECORDS
from aegis_cluster.client.message import Offset
from aegis_cluster.client.read.checkpoint import Checkpoint
from aegis_cluster.client.read.continuity import Continuity
from aegis_cluster.client.read.subscribe_config import SubscribeConfig
from aegis_cluster.errors import Forbidden, GroupNotFound, OffsetOutOfRange

if TYPE_CHECKING:
    from aegis_cluster.cdc.events import ChangeEvent
    from aegis_cluster.client.message import ReceivedMessage
    from aegis_cluster.engine import StreamingEngine


async def first_start(engine: StreamingEngine, feed: str, table: str, group: str) -> dict[str, Any]:
    """Return the feed's id, start and end as the first router saw them; store them if it is this
    one. A group with positions and without such a note has read the feed from its beginning."""
    name = f"{feed}/{table}"
    with suppress(Forbidden):
        if stored := (await newest(engine, OUTBOX_STARTS, feed)).get(name):
            return dict(stored.payload)
    is_first = True
    offsets = await engine.offsets(feed)
    with suppress(GroupNotFound):
        is_first = not await engine.group(group).positions()
    note = {
        "log": engine.cluster.metadata.topic(feed).identity,
        "start": str(Checkpoint.of({n: at.log_start * is_first for n, at in offsets.items()})),
        "end": str(Checkpoint.of({n: at.high_watermark * is_first for n, at in offsets.items()})),
    }
    with suppress(Forbidden):  # a router needs no ACL for the control topic
        await store(engine, OUTBOX_STARTS, name, note)
    return note


class EarlierRows:
    """Reads the feed a second time, up to the newest snapshot, and keeps a digest of each existing
    row.

    is_of: returns whether a change belongs to the outbox table.
    first: see `first_start`.
    """

    def __init__(
        self,
        engine: StreamingEngine,
        feed: str,
        is_of: Callable[[ChangeEvent], bool],
        first: Mapping[str, Any],
    ) -> None:
        self._engine = engine
        self._feed = feed
        self._is_of = is_of
        self._first = first
        self._subscriber = engine.subscribe(feed, SubscribeConfig(start=Offset.EARLIEST))
        self._next: dict[int, int] = {}
        self._rows: set[bytes] = set()
        self._again: set[tuple[int, int]] = set()
        self._has_gaps = False
        self._begun_ms: dict[int, int] = {}
        self._is_whole: bool | None = None

    async def before(self, change: ChangeEvent) -> bool | None:
        """Whether the feed had this row of a snapshot earlier, as an insert or from another
        snapshot. None: that is unknown."""
        try:
            await self._read_to(change.partition, change.offset)
        except OffsetOutOfRange:
            return None
        if (change.partition, change.offset) in self._again:
            return True
        info = self._engine.cluster.metadata.topic(self._feed)
        if self._is_whole is None:
            status = await self._engine.check_checkpoint(self._feed, self._first["start"])
            is_same = self._first["log"] == info.identity
            self._is_whole = is_same and status.continuity is Continuity.CONTINUES
        if self._has_gaps and info.settings.compacts:  # this row may have replaced its insert
            ends = Checkpoint.of(self._first["end"]).offsets
            if change.offset >= ends.get(change.partition, 0):
                return None
        return False if self._is_whole else None

    async def may_be_resent(self, message: ReceivedMessage) -> bool:
        """Whether an earlier feed of this name may have had a change. A new feed gets all that a
        SQLite file has not trimmed yet."""
        source = message.payload["source"]
        info = self._engine.cluster.metadata.topic(self._feed)
        if self._first["log"] == info.identity or source["connector"] != "sqlite":
            return False
        await self._read_to(message.partition, 0)
        return bool(source["ts_ms"] < self._begun_ms.get(message.partition, 0))

    async def _read_to(self, partition: int, offset: int) -> None:
        while self._next.get(partition, 0) <= offset:
            for message in await self._subscriber.poll(POLL_RECORDS, timeout=POLL_TIMEOUT_S):
                if message.offset == 0 and message.payload:
                    self._begun_ms[message.partition] = message.payload["ts_ms"]
                self._has_gaps |= message.offset > self._next.get(message.partition, 0)
                self._next[message.partition] = message.offset + 1
                earlier = change_from(message)
                if earlier is not None and self._is_of(earlier):
                    self._note(earlier)

    def _note(self, change: ChangeEvent) -> None:
        if isinstance(change, Insert):
            row = _digest(change.key or change.new_row)
            if change.is_snapshot and row in self._rows:
                self._again.add((change.partition, change.offset))
            self._rows.add(row)
        elif isinstance(change, Delete):
            self._rows.discard(_digest(change.key or change.old_row or {}))

    async def aclose(self) -> None:
        """Stop reading."""
        await self._subscriber.close()


def _digest(row: Mapping[str, Any]) -> bytes:
    return hashlib.blake2b(repr(sorted(row.items())).encode(), digest_size=16).digest()
