"""Reads the catalog of a feed: the description of the tables whose changes a topic captures.

Catalogs are messages in the connector's control topic, keyed by their digests. The connector's
writer name, which each partition of the feed stores, includes a `CatalogNote` with the digest of
the current one. So one small request shows whether it has changed, and a connector of an earlier
release, which would not renew it, leaves the feed without one.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.client.connection.leaders import ask_partition
from aegis_cluster.client.message import from_record
from aegis_cluster.client.read.follower import TopicFollower
from aegis_cluster.errors import Corruption, Forbidden, TopicNotFound
from aegis_cluster.ids import CDC_TOPIC
from aegis_cluster.schemas.catalog import Catalog
from aegis_cluster.security.acl.feed_topics import control_topic_of
from aegis_cluster.wire.descriptions import FEED_KIND
from aegis_cluster.wire.feed_writers import CatalogNote, catalog_note
from aegis_cluster.wire.messages.feeds import ReadFeed

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.wire.records import Record

CATALOG: Final = "catalog"
"""The kind of its messages."""
TRY_S: Final = 2.0
RETRY_S: Final = 10.0
"""The pause before a catalog that could not be read is looked for again."""


class FeedCatalog(NamedTuple):
    """A catalog.

    since: see `CatalogNote`.
    """

    catalog: Catalog
    # The offset from which the partition's rows fit the catalog; None if not known yet.
    since: int | None


class CatalogReader:
    """Reads one feed's catalog, and remembers the last one.

    hidden: the note of a catalog whose control topic is deleted, or may not be read.
    """

    def __init__(self, cluster: ClusterClient, feed: str) -> None:
        self._cluster = cluster
        self._feed = feed
        self._last: tuple[str | None, Catalog | None] = None, None
        self._retry_at = 0.0
        self.hidden: CatalogNote | None = None

    async def read(self, deadline: float, partition: int = 0) -> FeedCatalog | None:
        """Return the catalog, which is at least as new as all records that were read before. None:
        the topic has none. Raises `TopicNotFound`, `RequestTimeout`."""
        note = await self._note(partition, deadline)
        while note is not None and (catalog := await self._catalog(note.digest, deadline)) is None:
            before, note = note, await self._note(partition, deadline)  # it may be replaced
            if note == before:
                self.hidden = note if before.digest else None
                return None
        self.hidden = None
        return None if note is None or catalog is None else FeedCatalog(catalog, note.since)

    async def _note(self, partition: int, deadline: float) -> CatalogNote | None:
        info = await self._cluster.topic(self._feed, deadline)
        if info.settings.kind != FEED_KIND or partition >= len(info.partitions):
            return None
        request = ReadFeed(info.partitions[partition].log_id)
        feed = await ask_partition(self._cluster, info, partition, request, deadline, try_s=TRY_S)
        return catalog_note(feed.writer)

    async def _catalog(self, digest: str, deadline: float) -> Catalog | None:
        known, catalog = self._last
        if digest != known or (catalog is None and self._cluster.now() >= self._retry_at):
            catalog = Catalog.from_stored(await self._stored(digest, deadline))
            self._retry_at = self._cluster.now() + RETRY_S
            self._last = (digest, catalog)
        return catalog

    async def _stored(self, digest: str, deadline: float) -> object:
        await self._cluster.catch_up(None, deadline)  # a request for a hidden name is audited
        for topic in (control_topic_of(self._feed), CDC_TOPIC):
            if topic in self._cluster.metadata.topics:
                messages = _Messages(topic, f"{CATALOG}/{self._feed}/{digest}".encode())
                with suppress(Forbidden, TopicNotFound):
                    await messages.catch_up(self._cluster, deadline)
                if messages.payload is not None:
                    return messages.payload
        return None


class _Messages(TopicFollower):
    """The last payload among the messages whose keys begin so."""

    def __init__(self, topic: str, prefix: bytes) -> None:
        super().__init__(topic)
        self._prefix = prefix
        self.payload: object = None

    def reset(self) -> None:
        self.payload = None

    def apply(self, partition: int, record: Record) -> None:
        if record.value and (record.key or b"").startswith(self._prefix):
            with suppress(Corruption):  # any client may write here
                self.payload = from_record(self.topic, partition, record).payload
