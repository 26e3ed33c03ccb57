"""Reads the committed rows of a view from its topic; see `wire.view_topics`.

The record with the key `HEADER` lists the columns, and voids all earlier rows.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from aegis_cluster.errors import CorruptRecord
from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream.common.reading import read_some, stored_offsets
from aegis_cluster.wire.view_topics import HEADER, columns_in

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.stream.views.verify.comparison import TextRow


class PublishedRows:
    """The rows of one view, as far as they were read."""

    def __init__(self, engine: StreamingEngine, topic: str) -> None:
        self._engine = engine
        self._partition = TopicPartition(topic, 0)
        self._offset = 0
        self._header = b"[]"
        self._values: dict[bytes | None, bytes] = {}

    async def catch_up(self) -> bool:
        """Read to the end of the topic. Returns whether it had any news."""
        stored = await stored_offsets(self._engine, self._partition)
        left = range(max(self._offset, stored.start), stored.stop)
        has_news = False
        while left:
            batches, left = await read_some(self._engine, self._partition, left)
            has_news |= bool(batches)
            for key, value in (row for b in batches for row in zip(b.keys, b.values, strict=True)):
                if key == HEADER:
                    self._header = value or b"[]"
                    self._values = {}
                elif value is None:
                    self._values.pop(key, None)
                else:
                    self._values[key] = value
        self._offset = stored.stop
        return has_news

    def decoded(self) -> tuple[list[tuple[str, str]], list[TextRow]]:
        """Return the name and the type of each column, and the rows. Raises `CorruptRecord`."""
        decode = msgspec.json.Decoder(tuple[str | None, ...]).decode
        try:
            return columns_in(self._header), [*map(decode, self._values.values())]
        except msgspec.DecodeError as error:
            topic = self._partition.topic
            raise CorruptRecord(f"Another program has written to {topic}: {error}.") from error
