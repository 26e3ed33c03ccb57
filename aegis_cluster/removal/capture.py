"""Plans the removal of a feed with its capture, and of a mirror."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.basics.topic_roles import CDC_TOPIC
from aegis_cluster.cdc import control_topic
from aegis_cluster.cdc.connector import identity_of
from aegis_cluster.cdc.installation import Installer, without_connector
from aegis_cluster.cdc.mirror.columns import COLUMNS_PREFIX
from aegis_cluster.cdc.mirror.owners import OWNER_PARTITION
from aegis_cluster.databases.names import name_of
from aegis_cluster.errors import GroupNotFound
from aegis_cluster.host.loop_thread import in_thread_to_end
from aegis_cluster.removal.plan import Artifact, Removal, delete_topic
from aegis_cluster.removal.targets import plan_writer
from aegis_cluster.wire.descriptions import FEED_KIND

if TYPE_CHECKING:
    from aegis_cluster.cdc.source import Installation, Source
    from aegis_cluster.databases.address import Address
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.removal.consumers import ConsumerIndex, KnownConsumer


async def plan_database(removal: Removal, source: Source) -> Installation | None:
    """Plan for the triggers, tables, slot and publication of a source, whichever feed has them."""
    if not isinstance(source, Installer):
        return None
    installed = await in_thread_to_end(source.installation)
    artifacts = (Artifact(kind, name, installed.database) for kind, name in installed.objects)
    removal.add_blocking(artifacts, source.uninstall)
    removal.obstacles += filter(None, [installed.obstacle])
    removal.notes += filter(None, [installed.kept])
    return installed


async def plan_feed(
    removal: Removal,
    engine: StreamingEngine,
    consumers: ConsumerIndex,
    source: Source,
    *,
    with_database: bool = True,
) -> None:
    """Plan for a feed. Its mirrors and other readers that go too have to be planned before."""
    feed = source.name
    info = engine.cluster.metadata.topics.get(feed)
    if info is not None and info.settings.kind != FEED_KIND:
        removal.obstacles.append(f"The topic {feed} is not a change feed. Check the feed's name.")
        return
    # The part of the removal that runs while connectors are locked out.
    locked = Removal(removal.target)
    if with_database and (installed := await plan_database(locked, source)):
        if installed.feed not in ("", identity_of(engine, feed)):
            locked.obstacles.append(
                f"{installed.database} is captured into another feed, {installed.feed}. Name that"
                " feed and its cluster. If these are gone, add --only database."
            )
        elif installed.objects and not installed.feed and info is None:
            locked.notes.append(
                f"This cluster has no feed {feed}. Make sure that no other cluster reads the slot."
            )
    _plan_publishers(removal, engine, consumers, feed)
    if info is not None:
        locked.add([Artifact("feed", feed)], partial(delete_topic, engine, feed))
    keys, is_last = await control_topic.traces_of(engine, feed)
    traces = [Artifact(f"messages about {feed} in the topic", topic) for topic in keys]
    if is_last:
        traces = [*(t for t in traces if t.name != CDC_TOPIC), Artifact("topic", CDC_TOPIC)]
    locked.add(traces, partial(control_topic.forget, engine, feed))

    async def run() -> None:
        async with without_connector(engine, feed, wait=True):
            await locked.run()

    removal.add(locked.artifacts, run)
    removal.obstacles += locked.obstacles
    removal.notes += locked.notes
    consumers.claim(removal, consumers.where(lambda c: c.consumer_id[:2] == ("connector", feed)))
    consumers.refuse_readers(removal, [feed])


def _plan_publishers(
    removal: Removal, engine: StreamingEngine, consumers: ConsumerIndex, feed: str
) -> None:
    """Plan for the consumer groups of the outbox and Debezium publishers."""

    async def delete(group: str) -> None:
        with suppress(GroupNotFound):
            await engine.group(group).delete()

    prefixes = f"cdc-outbox/{feed}/", f"cdc-debezium/{feed}/"
    publishers = consumers.where(lambda consumer: consumer.consumer_id.name.startswith(prefixes))
    for consumer in publishers:
        group = consumer.consumer_id.name
        if consumer.has_position:
            removal.add([Artifact("group", group)], partial(delete, group))
            removal.notes.append(
                f"The topics that {group} has published to stay. A new capture publishes the rows"
                " that still exist once more."
            )
    consumers.claim(removal, publishers)


async def plan_mirror(
    removal: Removal, consumers: ConsumerIndex, feed: str, address: Address, *, drops_tables: bool
) -> None:
    """Plan for all mirrors of a feed in one database. The application may have moved there, so its
    tables stay by default."""
    database = name_of(address)

    def is_key(key: str) -> bool:
        return key == feed or key.startswith((f"{feed}/", f"{COLUMNS_PREFIX}{feed}/"))

    def table_of(key: str, partition: int) -> str | None:
        # A row with this reserved partition number records that a mirror writes a table.
        return key.partition("/")[2] if partition == OWNER_PARTITION else None

    def keeps(_: str) -> str | None:
        return None if drops_tables else "--drop-tables would drop it"

    def is_there(consumer: KnownConsumer) -> bool:
        if consumer.consumer_id[:2] != ("mirror", feed):
            return False
        sinks = consumer.summary.sinks
        # A running mirror may know the server under another name.
        is_similar = database.rpartition("/")[2] in (sink.rpartition("/")[2] for sink in sinks)
        return database in sinks or (is_similar and consumer.is_running)

    await in_thread_to_end(partial(plan_writer, removal, address, feed, is_key, table_of, keeps))
    if drops_tables and removal.artifacts:
        removal.notes.append(
            "A new mirror gets back only what the feed or its source still has. Rows that only"
            " these tables have cannot come back: those that you added, and deleted ones if the"
            " connector leaves out deletes."
        )
    consumers.claim(removal, consumers.where(is_there))
