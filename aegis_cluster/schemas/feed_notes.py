"""A connector's notes about its feed besides the catalog, for readers that want whole tables.

If its first records are gone, a reader needs a later snapshot of each table. The connector notes
the offsets of these snapshots in its control topic.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from aegis_cluster.client.connection.leaders import ask_partition
from aegis_cluster.client.message import from_record
from aegis_cluster.client.read.continuity import has_lost_records
from aegis_cluster.client.read.follower import TopicFollower
from aegis_cluster.errors import Corruption, Forbidden, TopicNotFound
from aegis_cluster.ids import CDC_TOPIC
from aegis_cluster.schemas.feed_catalog import TRY_S
from aegis_cluster.security.acl.feed_topics import control_topic_of
from aegis_cluster.wire.feed_writers import consistent_at
from aegis_cluster.wire.messages.feeds import ReadFeed

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.records import Record

NOTES: Final = "snapshots"
"""The kind of the messages in the control topic that have a `SnapshotNote`."""


class SnapshotNote(msgspec.Struct, frozen=True):
    """The last requested snapshot of a table.

    feed: the identity of the feed's topic.
    begin, end: an offset for each partition; no `end` while it is under way.
    error: why there is none.
    """

    id: str
    feed: str
    table: str
    begin: list[int]
    end: list[int] | None = None
    error: str = ""

    def begins_at(self, partition: int) -> int:
        """Return the offset at which a partition's rows begin; -1 if they do not."""
        return -1 if self.error or partition >= len(self.begin) else self.begin[partition]


class FeedNotes(msgspec.Struct):
    """The state of a feed that its records do not show.

    consistent: for each partition, the last consistent point that no change marks.
    has_lost: whether it lacks its first records.
    snapshots: if so, the notes by the full names of tables.
    """

    consistent: list[int | None]
    has_lost: bool
    snapshots: dict[str, SnapshotNote]


async def feed_notes(cluster: ClusterClient, feed: str, deadline: float) -> FeedNotes:
    """Read the notes about a feed. Raises `TopicNotFound`, `RequestTimeout`."""
    info = await cluster.topic(feed, deadline)
    consistent = []
    for number, placed in enumerate(info.partitions):
        request = ReadFeed(placed.log_id)
        found = await ask_partition(cluster, info, number, request, deadline, try_s=TRY_S)
        # A consistent point is a transaction boundary outside any snapshot. The connector encodes
        # its offset in the writer name that the partition stores.
        consistent.append(consistent_at(found.writer))
    if not await has_lost_records(cluster, info, range(len(consistent)), deadline):
        return FeedNotes(consistent, False, {})
    await cluster.catch_up(None, deadline)  # a request for a hidden name is audited
    feed_topic = control_topic_of(feed)
    notes = _Notes(feed_topic if feed_topic in cluster.metadata.topics else CDC_TOPIC, info)
    if notes.topic in cluster.metadata.topics:
        with suppress(Forbidden, TopicNotFound):
            await notes.catch_up(cluster, deadline)
    return FeedNotes(consistent, True, notes.by_table)


class _Notes(TopicFollower):
    def __init__(self, topic: str, feed: TopicInfo) -> None:
        super().__init__(topic)
        self._feed = feed
        self.by_table: dict[str, SnapshotNote] = {}

    def reset(self) -> None:
        self.by_table = {}

    def apply(self, partition: int, record: Record) -> None:
        if (record.key or b"").startswith(f"{NOTES}/{self._feed.name}/".encode()):
            with suppress(Corruption, msgspec.ValidationError):  # any client may write here
                note = msgspec.convert(
                    from_record(self.topic, partition, record).payload, SnapshotNote
                )
                if note.feed == str(self._feed.identity):
                    self.by_table[note.table] = note
