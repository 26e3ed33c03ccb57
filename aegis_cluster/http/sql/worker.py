"""The process that runs SQL queries in DuckDB, one at a time."""

from __future__ import annotations

import io
import itertools
import os
import sys
import threading
from collections.abc import Callable, Iterator
from functools import lru_cache
from typing import TYPE_CHECKING, Any, BinaryIO

from msgspec import UNSET, Raw, json, msgpack

from aegis_cluster.client.read.fetched_frames import FetchedBatch
from aegis_cluster.client.read.scan import ScanChunk
from aegis_cluster.errors import AegisError, QueryFailed, TopicNotFound
from aegis_cluster.host import system
from aegis_cluster.http.data.shapes import Column, Query, QueryResult
from aegis_cluster.http.sql import protocol
from aegis_cluster.limits import MIB
from aegis_cluster.query import results
from aegis_cluster.query.calls import require
from aegis_cluster.schemas.catalog import Catalog
from aegis_cluster.schemas.decoder import Decoder
from aegis_cluster.schemas.feed_notes import FeedNotes
from aegis_cluster.schemas.jobs import SchemaSource
from aegis_cluster.wire.descriptions import TopicInfo
from aegis_cluster.wire.exact_json import decimal_of, number
from aegis_cluster.wire.messages.records import FoundOffsets

if TYPE_CHECKING:
    from decimal import Decimal

    from aegis_cluster.client.read.scan import Ranges


class Gateway:
    """The topics as the gateway describes them for one query; see `query.source.Topics`."""

    def __init__(self, from_gateway: BinaryIO, to_gateway: BinaryIO) -> None:
        self._input = from_gateway
        self._output = to_gateway
        self._lock = threading.Lock()
        self._has_ended = False
        self._scans = itertools.count()
        self._decoder = Decoder(lru_cache(1_000)(self._schema), self._latest_id)
        self.interrupt: Callable[[], None] = lambda: None

    def receive(self, shape: Any) -> Any:
        size = int.from_bytes(self._input.read(protocol.SIZE_BYTES))
        return msgpack.decode(self._input.read(size), type=shape)

    def _ask(self, asked: Any, shape: Any) -> Any:
        with self._lock:  # DuckDB reads from several threads
            if self._has_ended:  # a thread that reads ahead must not disturb the next query
                raise QueryFailed("The query has ended.")
            self._output.write(protocol.framed(asked))
            self._output.flush()
            return self.receive(shape)

    def end_with(self, outcome: protocol.Done | protocol.Failed) -> None:
        with self._lock:
            self._has_ended = True
            self._output.write(protocol.framed(outcome))
            self._output.flush()

    def names(self) -> list[str]:
        return list(self._ask(protocol.AskNames(), list[str]))

    def topic(self, name: str) -> TopicInfo:
        info: TopicInfo | None = self._ask(protocol.AskTopic(name), TopicInfo | None)
        if info is None:
            raise TopicNotFound(f"There is no topic {name!r}.")
        return info

    def offsets(self, topic: str, time_ms: int | None = None) -> dict[int, FoundOffsets]:
        return dict(self._ask(protocol.AskOffsets(topic, time_ms), dict[int, FoundOffsets]))

    def catalog(self, feed: str) -> Catalog | None:
        catalog: Catalog | None = self._ask(protocol.AskCatalog(feed), Catalog | None)
        return catalog

    def event_reading(self, info: TopicInfo) -> None:
        """A gateway cannot run the application's functions."""

    def feed_notes(self, feed: str) -> FeedNotes:
        notes: FeedNotes = self._ask(protocol.AskFeedNotes(feed), FeedNotes)
        return notes

    def _schema(self, schema_id: int, subject: str) -> SchemaSource | None:
        source: SchemaSource | None = self._ask(
            protocol.AskSchema(schema_id, subject), SchemaSource | None
        )
        return source

    def _latest_id(self, subject: str) -> int | None:
        schema_id: int | None = self._ask(protocol.AskLatest(subject), int | None)
        return schema_id

    def registry(self, *, is_needed: bool = True) -> Decoder:
        return self._decoder

    def chunks(
        self, info: TopicInfo, ranges: Ranges, *, is_counted: bool = True
    ) -> Iterator[ScanChunk[FetchedBatch]]:
        scan = next(self._scans)
        left = {number: (rest.start, rest.stop) for number, rest in ranges.items() if rest}
        while left:
            chunk = self._ask(protocol.AskChunk(scan, info.name, left), protocol.ChunkReply)
            start, stop = left.pop(chunk.partition)
            if chunk.end < stop:
                left[chunk.partition] = chunk.end, stop
            batches = list(itertools.starmap(FetchedBatch, chunk.batches))
            yield ScanChunk(chunk.partition, range(start, chunk.end), batches)


class _File(io.BytesIO):
    def write(self, data: Any) -> int:
        if self.tell() + len(data) > protocol.FILE_BYTES_MAX:
            raise QueryFailed(
                f"A result through HTTP may have {protocol.FILE_BYTES_MAX // MIB} MB."
                " Narrow the query,"
                " or use `aegis sql --output`."
            )
        return super().write(data)


def _as_json(result: Any, types: list[str]) -> QueryResult:
    columns = list(map(Column, results.names_of(result), types, strict=False))
    rows: list[Any] = []
    size = 0
    for row in map(json.encode, results.rows_of(result)):
        size += len(row) + 1
        if len(rows) == protocol.JSON_ROWS_MAX or size > protocol.JSON_BYTES_MAX:
            return QueryResult(columns, rows, truncated=True)
        rows.append(Raw(row))
    return QueryResult(columns, rows, truncated=False)


def _parameter(text: str) -> float | Decimal:
    """A number keeps the digits that a float would round."""
    exact = decimal_of(number(text))
    return float(text) if exact == decimal_of(float(text)) or "e" in text.lower() else exact


def answer(job: protocol.QueryJob, gateway: Gateway) -> protocol.Done:
    """Run the query. Raises the errors of `run_query`, and `ConfigError`."""
    require("duckdb")
    from aegis_cluster.query.sql import run_query

    types: list[list[str]] = []

    def take(result: Any) -> QueryResult | bytes:
        if job.kind == "json":
            return _as_json(result, types[-1])
        file = _File()
        results.WRITERS[job.kind](result, file)
        return file.getvalue()

    asked = json.Decoder(Query, float_hook=_parameter).decode(job.body)
    memory = job.memory_bytes // 2
    body, remarks = run_query(
        gateway,
        asked.query,
        asked.parameters,
        take,
        types=asked.types,
        confined_to=memory,
        on_types=types.append,
    )
    if isinstance(body, QueryResult):
        body.remarks = remarks or UNSET
        body = json.encode(body)
    return protocol.Done(memoryview(body), remarks)


class _WithoutPandas:
    """Arrow loads pandas if it can, which would double the time to start."""

    def find_spec(self, name: str, *_: object, **__: object) -> None:
        if name == "pandas":
            raise ModuleNotFoundError(name, name=name)


def main() -> None:
    system.lower_priority(10)  # the node's writers go first
    from_gateway, to_gateway = os.fdopen(0, "rb"), os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # whatever a library prints is not a message
    sys.meta_path.insert(0, _WithoutPandas())
    while from_gateway.peek(1):
        gateway = Gateway(from_gateway, to_gateway)
        try:
            gateway.end_with(answer(gateway.receive(protocol.QueryJob), gateway))
        except AegisError as error:
            gateway.end_with(protocol.Failed(type(error).__name__, f"{error!s:.2000}"))


if __name__ == "__main__":
    main()
