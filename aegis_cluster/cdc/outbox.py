"""Publishes the rows that a program inserts into an outbox table as messages, exactly once.

A program cannot both change its tables and send a message safely, unless the message is part of the
same database transaction. So it inserts the message into a table. The feed captures the row, and a
router publishes it together with the feed's offset in one transaction of the cluster. Deletes are
ignored, so the program may delete a row at once.

A snapshot repeats rows that are already in the feed, and another router may have published them. So
the router searches the feed for them (`_EarlierRows`).
"""

from __future__ import annotations

import hashlib
import string
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from aegis_cluster.cdc.envelope import change_from
from aegis_cluster.cdc.events import Delete, Insert
from aegis_cluster.cdc.feed_follower import LOOK_S
from aegis_cluster.cdc.publisher import POLL_RECORDS, UNFIT, FeedPublisher
from aegis_cluster.client.message import Message, Offset
from aegis_cluster.client.read.subscribe_config import SubscribeConfig
from aegis_cluster.errors import ConfigError, CorruptRecord

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from aegis_cluster.cdc.events import ChangeEvent
    from aegis_cluster.client.message import ReceivedMessage
    from aegis_cluster.client.publish.transaction import Transaction
    from aegis_cluster.engine import StreamingEngine


@dataclass(frozen=True, slots=True)
class OutboxConfig:
    """Defines how rows of a table become messages. The default columns are Debezium's.

    table: the table's name, with or without the schema. topic: the topic's name, with columns in
    braces. key, payload: the columns with the message's key and payload. headers: columns that
    become headers. snapshot: whether to publish rows of snapshots. dead_letter: a topic for reports
    of rows that cannot be published; None: the router stops at such a row. Raises `ConfigError`.
    """

    table: str = "outbox"
    topic: str = "{aggregatetype}"
    key: str = "aggregateid"
    payload: str = "payload"
    headers: Sequence[str] = ("id", "type")
    snapshot: bool = True
    dead_letter: str | None = None

    def __post_init__(self) -> None:
        try:
            fields = [name for _, name, _, _ in string.Formatter().parse(self.topic)]
        except ValueError as error:
            raise ConfigError(f"topic = {self.topic!r}: {error}.", key="topic") from error
        if "" in fields:
            raise ConfigError(f"topic = {self.topic!r}; name a column in the braces.", key="topic")

    def is_of(self, change: ChangeEvent) -> bool:
        """Whether a change belongs to the outbox's table."""
        return self.table in (change.source.table, change.source.full_name)

    def message(self, change: ChangeEvent) -> tuple[str, Message] | None:
        """Return the topic and message for a change, or None if it is not an insert to publish.
        Raises `CorruptRecord` if a column is missing."""
        if not isinstance(change, Insert) or (change.is_snapshot and not self.snapshot):
            return None
        if not self.is_of(change):
            return None
        row = change.new_row
        try:
            topic = self.topic.format(**row)
            key, payload = row[self.key], row[self.payload]
            headers = {name: str(row[name]) for name in self.headers if row[name] is not None}
        except KeyError as error:
            raise CorruptRecord(
                f"The row at offset {change.offset} of the feed has no column {error.args[0]!r};"
                f" {change.source.full_name} has {', '.join(row)}. Name its columns in"
                " OutboxConfig.",
                offset=change.offset,
            ) from error
        return topic, Message(key=_key(key), payload=payload, headers=headers)


def _key(value: Any) -> str | bytes | None:
    return value if value is None or isinstance(value, (str, bytes)) else str(value)


_Routed = tuple["ChangeEvent", str, Message]
"""A row of the outbox, with its topic and message."""


class OutboxRouter(FeedPublisher):
    """Publishes the rows of an outbox table while its `async with` block runs. Several routers for
    one table share the feed's partitions.

    published: the number of messages published since the block was entered.
    """

    def __init__(self, engine: StreamingEngine, feed: str, config: OutboxConfig) -> None:
        super().__init__(engine, feed, f"cdc-outbox/{feed}/{config.table}")
        self._config = config
        self._earlier: _EarlierRows | None = None
        self._topics: set[str] = set()

    async def _prepare(self, messages: Sequence[ReceivedMessage]) -> Sequence[_Routed]:
        if self._earlier is None:
            self._earlier = _EarlierRows(self._engine, self._feed, self._config)
        prepared = []
        for message in messages:
            change = change_from(message)
            routed = None if change is None else self._config.message(change)
            if change is None or routed is None:
                continue
            if not change.is_snapshot or not await self._earlier.before(change):
                prepared.append((change, *routed))
        return prepared

    async def _release(self) -> None:
        earlier, self._earlier = self._earlier, None
        if earlier is not None:
            await earlier.aclose()

    async def _send(self, tx: Transaction, prepared: _Routed) -> bool:
        """Publish a row. Returns False if it went to the dead-letter topic."""
        change, topic, message = prepared
        try:
            await self._make(topic)
            await tx.send(topic, message)
        except UNFIT as error:
            dead_letter = self._config.dead_letter
            if dead_letter is None:
                hint = " To go on without such rows, name a topic: OutboxConfig(dead_letter=…)."
                raise self._refused(change, "The outbox's row", error, hint) from error
            origin = {"feed": self._feed, "partition": change.partition, "offset": change.offset}
            await self._make(dead_letter)
            await tx.send(dead_letter, Message(payload=origin | {"reason": str(error)[:500]}))
            return False
        return True

    async def _make(self, topic: str) -> None:
        if topic not in self._topics:
            await self._engine.create_topic(topic, exist_ok=True)
            self._topics.add(topic)


class _EarlierRows:
    """Finds the rows of a snapshot that the feed already had.

    It reads the feed a second time from the beginning, up to the newest snapshot, so every router
    gets the same answer. It keeps a digest of each existing row.
    """

    def __init__(self, engine: StreamingEngine, feed: str, config: OutboxConfig) -> None:
        self._config = config
        self._subscriber = engine.subscribe(feed, SubscribeConfig(start=Offset.EARLIEST))
        self._next: dict[int, int] = {}
        self._rows: set[bytes] = set()
        self._again: set[tuple[int, int]] = set()

    async def before(self, change: ChangeEvent) -> bool:
        """Whether the feed has this row of a snapshot earlier, as an insert or from another
        snapshot."""
        while self._next.get(change.partition, 0) <= change.offset:
            for message in await self._subscriber.poll(POLL_RECORDS, timeout=LOOK_S):
                self._next[message.partition] = message.offset + 1
                earlier = change_from(message)
                if earlier is not None and self._config.is_of(earlier):
                    self._note(earlier)
        return (change.partition, change.offset) in self._again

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
