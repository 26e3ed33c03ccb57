"""Gives a view the messages of a topic, with the columns that a query of that topic has.

These columns follow from all messages. One that does not fit them raises `Mismatch`, and the view
is then loaded again.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from aegis_cluster.query.records import Part, Records
from aegis_cluster.query.remarks import Losses
from aegis_cluster.query.rows import Rows
from aegis_cluster.query.table import OF_RECORDS, TopicTable
from aegis_cluster.query.wanted import Wanted, types_by_topic
from aegis_cluster.schemas.payloads import Payloads
from aegis_cluster.stream.other_sources import StoredMessage
from aegis_cluster.stream.views import syntax
from aegis_cluster.stream.views.values import Incoming
from aegis_cluster.wire.descriptions import FEED_KIND
from aegis_cluster.wire.payload import RESERVED_HEADERS
from aegis_cluster.wire.records import Record, RecordColumns

if TYPE_CHECKING:
    from aegis_cluster.client.session import Session
    from aegis_cluster.stream.tables.specs import View
    from aegis_cluster.wire.descriptions import TopicInfo

LOG = logging.getLogger(__name__)


class TopicInput:
    """The messages of one topic; see `inputs.Input`. Call `prepare` before each use of rows.

    is_empty: whether it has learned from no message.
    """

    def __init__(self, view: View, info: TopicInfo, registry: Payloads) -> None:
        self.topic = info.name
        self.is_empty = True
        self._view = view
        self._is_feed = info.settings.kind == FEED_KIND
        self._registry = registry
        types = types_by_topic(dict(view.types), view.topics)[info.name]
        records = Records(_Described(info, registry), info.name)
        self._table = TopicTable(records, Wanted(view.names, view.has_star, types))
        self._losses = Losses()
        self._has_warned = False
        self.settle()

    @classmethod
    async def of(cls, session: Session, view: View, topic: str) -> TopicInput:
        """Raises `TopicNotFound`, `RequestTimeout`."""
        registry = Payloads(session, partial(session.deadline, None))
        await registry.load_if_visible()
        return cls(view, await session.cluster.topic(topic, session.deadline(None)), registry)

    async def prepare(self, rows: Sequence[Any]) -> None:
        """Read the schemas that these rows name."""
        messages = map(StoredMessage._make, rows)
        await self._registry.load_for(part for it in messages for part in (it.key, it.value))

    def is_row(self, row: Any) -> bool:
        """The tombstone after a delete is no change of a feed."""
        return not (self._is_feed and StoredMessage._make(row).value is None)

    def learn(self, rows: Sequence[Any]) -> None:
        """Widen the columns for these rows. That counts from the next `settle` on."""
        self.is_empty = False
        self._table.learn_from(_part_of(rows))

    def settle(self) -> None:
        self._table.begin()
        names = {name.lower() for name in self._view.names}
        fields = [
            field
            for field in self._table.schema
            if self._table.may_read(field.name)
            if self._view.has_star
            or field.name in {*names, "offset"}
            or field.name not in OF_RECORDS
        ]
        self._schema = pa.schema(fields)
        types = syntax.parser().from_arrow(self._schema.empty_table()).types
        self.columns = tuple(map(Incoming, self._schema.names, map(str, types)))

    def arrays(self, rows: Sequence[Any]) -> list[Any]:
        batch = self._table.converted(_part_of(rows), self._schema, self._losses)
        arrays = dict(zip(self._schema.names, batch.columns, strict=True))
        if "partition" in arrays:
            arrays["partition"] = pa.array([StoredMessage._make(row).partition for row in rows])
        if not self._has_warned and (remark := next(self._losses.remarks(self.topic), None)):
            self._has_warned = True
            LOG.warning("View %s: %s", self._view.queries[-1][0], remark)
        return [*arrays.values()]

    def differs(self, old: Any, new: Any) -> bool:
        return bool(old != new)


class _Described:
    """A topic without offsets, since a view has its records; see `query.source.OfTopics`."""

    def __init__(self, info: TopicInfo, registry: Payloads) -> None:
        self._info = info
        self._registry = registry

    def topic(self, name: str) -> TopicInfo:
        return self._info

    def offsets(self, topic: str, time_ms: int | None = None) -> dict[int, Any]:
        return {}

    def catalog(self, feed: str) -> None:
        return None

    def registry(self, *, is_needed: bool = True) -> Payloads:
        return self._registry

    def pieces(self, info: TopicInfo, ranges: Any, *, is_counted: bool = True) -> Iterator[Any]:
        return iter(())


def _part_of(rows: Sequence[Any]) -> Part:
    records = []
    more = []
    for message in map(StoredMessage._make, rows):
        headers = [(name, value) for name, value in message.headers]
        records.append(Record(message.offset, message.time_ms, message.key, message.value, headers))
        shown = {name: value for name, value in headers if name not in RESERVED_HEADERS}
        more.append({**message.event, "headers": shown})
    return Part(0, Rows.of(RecordColumns.of(records)), more)
