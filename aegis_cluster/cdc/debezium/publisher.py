"""Publishes a change feed's changes in Debezium's form, with a topic for each table.

`records` writes the records and `types` their values. `declared_columns` reads the types of columns
from the database. The changes of one key are in one partition of their topic, in order and without
duplicates.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics import arguments
from aegis_cluster.cdc.bad_changes import SkipPolicy, bad_record, how_to_skip, skip_ids
from aegis_cluster.cdc.debezium.declared_columns import DeclaredColumns
from aegis_cluster.cdc.debezium.records import DebeziumFormat, TableRecords, topic_of
from aegis_cluster.cdc.debezium.values import DECIMALS
from aegis_cluster.cdc.edits.publishers import DEBEZIUM, PublisherPlanner
from aegis_cluster.cdc.envelope import change_from
from aegis_cluster.cdc.events import Truncate
from aegis_cluster.cdc.publisher import RECORD_ERRORS, FeedPublisher
from aegis_cluster.cdc.whole_tables import WholeTables
from aegis_cluster.client.connection.acl_advice import with_acl_hint
from aegis_cluster.client.topics import UNLIMITED, TopicConfig, create_named_topic
from aegis_cluster.errors import ConfigError

if TYPE_CHECKING:
    from aegis_cluster.cdc.debezium.records import Columns
    from aegis_cluster.cdc.events import ChangeEvent, ChangeSource
    from aegis_cluster.cdc.source import Source
    from aegis_cluster.client.message import ReceivedMessage
    from aegis_cluster.client.publish.transaction import Transaction
    from aegis_cluster.engine import StreamingEngine

_WHAT: Final = "In Debezium's form, the change"
MESSAGE_SIZE: Final = "8MB"
"""The maximum size of a record, which is the same as in a feed."""


@dataclass(frozen=True, slots=True)
class DebeziumConfig:
    """The form of the topics and their records; the defaults are Debezium's.

    prefix: the topics are called `<prefix>.<schema>.<table>` (`topic.prefix`); None: the feed's
        name.
    schemas: whether each record contains its schema (`schemas.enable`).
    decimals: the form of exact numbers: `"precise"`, `"string"` or `"double"`
        (`decimal.handling.mode`).
    tombstones: whether a record without a value follows each delete (`tombstones.on.delete`).
    truncates: whether to publish that a table was emptied (`skipped.operations`), for feeds of one
        partition.
    topic: settings for creating topics; None: as many partitions as the feed, kept without limit.
    skip: the ids of changes to continue without if this form cannot hold them, as in `CDCEngine`.

    Raises `ConfigError`.
    """

    prefix: str | None = None
    schemas: bool = False
    decimals: str = "precise"
    tombstones: bool = True
    truncates: bool = False
    topic: TopicConfig | None = None
    skip: str | Sequence[str] = ()

    def __post_init__(self) -> None:
        object.__setattr__(self, "skip", tuple(skip_ids(self.skip)))
        if self.decimals not in DECIMALS:
            allowed = ", ".join(map(repr, DECIMALS))
            raise ConfigError(f"decimals = {self.decimals!r}; allowed: {allowed}.", key="decimals")
        if self.prefix is not None:
            arguments.name(self.prefix, "prefix")


def debezium_planner(feed: str, config: DebeziumConfig) -> PublisherPlanner:
    names = "schemas", "decimals", "tombstones", "truncates"
    settings = {name: getattr(config, name) for name in names}
    return PublisherPlanner(
        DEBEZIUM, feed, f"cdc-debezium/{feed}/{config.prefix or feed}", settings
    )


_Record = tuple["ChangeEvent", "ReceivedMessage", TableRecords]
"""A change, with its record in the feed and the writer of its table."""


class DebeziumPublisher(FeedPublisher):
    """Publishes a feed in Debezium's form while its `async with` block runs. Several publishers for
    one feed and prefix share the feed's partitions.

    published: the number of changes published since the block was entered.
    """

    def __init__(
        self, engine: StreamingEngine, feed: str, source: Source, config: DebeziumConfig
    ) -> None:
        prefix = feed if config.prefix is None else config.prefix
        super().__init__(engine, feed, debezium_planner(feed, config))
        self._config = config
        self._skips = SkipPolicy(engine, feed, config.skip, "publisher")
        self._declared = DeclaredColumns(source)
        self._form = DebeziumFormat(
            prefix, config.decimals, config.schemas, config.tombstones, self._declared.database
        )
        self._tables: dict[ChangeSource, tuple[Columns, TableRecords]] = {}
        self._topics: dict[str, ChangeSource] = {}
        """Existing topics, with the table of each."""
        self._partitions: dict[str, int] = {}

    async def _on_first_start(self) -> None:
        await WholeTables(self._engine, self._feed, ["*"]).request()

    async def _prepare(self, messages: Sequence[ReceivedMessage]) -> Sequence[_Record]:
        prepared = []
        for message in messages:
            change = change_from(message, json_as_text=True)
            if change is not None and (self._config.truncates or not isinstance(change, Truncate)):
                prepared.append((change, message))
        tables = await self._records_of({change.source for change, _ in prepared})
        return [(change, message, tables[change.source]) for change, message in prepared]

    async def _records_of(self, sources: set[ChangeSource]) -> Mapping[ChangeSource, TableRecords]:
        """Return the writers of these tables, for their current columns."""
        if not sources:
            return {}
        for source, columns in (await self._declared.read(sources)).items():
            if source not in self._tables or self._tables[source][0] != columns:
                self._tables[source] = columns, TableRecords(self._form, source, columns)
            await self._make(source)
        return {source: self._tables[source][1] for source in sources}

    async def _make(self, source: ChangeSource) -> None:
        """Create the topic of a table if it does not exist."""
        topic = topic_of(self._form, source)
        other = self._topics.get(topic)
        if other is None:
            partitions = len(await self._engine.offsets(self._feed))
            if self._config.truncates and partitions > 1:
                raise ConfigError(
                    f"truncates = True needs one partition; {self._feed} has {partitions}.",
                    key="truncates",
                )
            wanted = self._config.topic or TopicConfig(
                partitions=partitions, retention=UNLIMITED, max_message_size=MESSAGE_SIZE
            )
            async with with_acl_hint(self._engine.cluster, "connector", self._feed, output=[topic]):
                session = self._engine.session
                deadline = session.deadline(None)
                await create_named_topic(
                    session, topic, wanted, deadline, chosen=self._config.topic
                )
            self._partitions[topic] = len(await self._engine.offsets(topic))
            self._topics[topic] = source
        elif other != source:
            raise ConfigError(
                f"{source.full_name} and {other.full_name} would have one topic, {topic}; rename"
                " one of them, or leave it out of the feed.",
                key="prefix",
            )

    async def _send(self, tx: Transaction, prepared: _Record) -> bool:
        change, record, table = prepared
        try:
            topic = table.topic
            messages = table.messages(change, record.payload)
            if messages[0].key is not None:
                for message in messages:
                    await tx.send(topic, message)
            elif isinstance(change, Truncate):
                for partition in range(self._partitions[topic]):
                    await tx.send_many(topic, messages, partition=partition)
            else:  # rows without a key stay in order
                await tx.send_many(topic, messages, partition=0)
        except RECORD_ERRORS as error:
            bad = bad_record(record, change, str(error)[:500])
            if not self._skips.has(bad):
                refused = self._refused(change, _WHAT, error, f" {how_to_skip(bad)}")
                refused.details["skip"] = bad.id
                raise refused from error
            await self._skips.record(bad)
            return False
        return True

    async def _release(self) -> None:
        self._declared.close()
