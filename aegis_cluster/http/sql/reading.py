"""Answers the read requests of a SQL worker process, with the client of the query's user.

The rule it protects: a worker learns nothing that its user may not read, whatever it asks.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.client.read.scan import scan
from aegis_cluster.errors import InvalidTopic, TopicNotFound
from aegis_cluster.http.access import request_access
from aegis_cluster.http.data.decoding import UsersPayloads
from aegis_cluster.http.sql import protocol
from aegis_cluster.query.source import next_stored
from aegis_cluster.schemas.feed_catalog import CatalogReader
from aegis_cluster.schemas.feed_notes import feed_notes
from aegis_cluster.schemas.model import InvalidSchema
from aegis_cluster.security.acl.model import Kind, Operation, Permission

if TYPE_CHECKING:
    from aegis_cluster.client.read.fetched_frames import FetchedBatch
    from aegis_cluster.client.read.scan import ScanChunk
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.schemas.jobs import SchemaSource
    from aegis_cluster.wire.descriptions import TopicInfo

SCANS_MAX: Final = 4
"""Each reader has a buffer. One that was closed to free memory begins again where it was."""


class QueryReader:
    """The topics, for one query."""

    def __init__(self, call: HttpCall) -> None:
        self._call = call
        self._cluster = call.engine.cluster
        self._deadline = partial(call.engine.deadline, None)
        self._topics: dict[str, TopicInfo] = {}
        self._scans: dict[int, AsyncGenerator[ScanChunk[FetchedBatch]]] = {}
        self._payloads: UsersPayloads | None = None

    async def answer(self, asked: protocol.Ask) -> Any:
        """Answer a worker's request. Raises `Forbidden`, and the errors of reading."""
        await self._call.turns.wait()
        match asked:
            case protocol.AskNames():
                sees = partial(
                    request_access(self._call.request).permits, Operation.DESCRIBE, Kind.TOPIC
                )
                return list(filter(sees, await self._call.engine.list_topics()))
            case protocol.AskTopic(name):
                return await self._topic(name)
            case protocol.AskOffsets(name, time_ms):
                name = self._topics[name].name
                return await list_offsets(self._cluster, name, self._deadline(), time_ms=time_ms)
            case protocol.AskCatalog(name):
                reader = CatalogReader(self._cluster, self._topics[name].name)
                found = await reader.read(self._deadline())
                return found and found.catalog
            case protocol.AskFeedNotes(name):
                return await feed_notes(self._cluster, self._topics[name].name, self._deadline())
            case protocol.AskChunk():
                return await self._chunk(asked)
            case protocol.AskSchema(schema_id, subject):
                return await self._schema(schema_id, subject)
            case protocol.AskLatest(subject):
                latest = (await self._registry()).latest(subject)
                return latest and latest[0]

    async def _topic(self, name: str) -> TopicInfo | None:
        visit = request_access(self._call.request)
        if not visit.permits(Operation.DESCRIBE, Kind.TOPIC, name):
            return None
        try:
            info = await self._call.topic(name)
        except TopicNotFound, InvalidTopic:
            return None
        visit.require(Permission(Operation.READ, Kind.TOPIC, name))
        return self._topics.setdefault(name, info)

    async def _chunk(self, asked: protocol.AskChunk) -> protocol.ChunkReply:
        chunks = self._scans.pop(asked.scan, None)
        if chunks is None:
            if len(self._scans) >= SCANS_MAX:
                await self._scans.pop(next(iter(self._scans))).aclose()
            ranges = {number: range(*ends) for number, ends in asked.left.items()}
            info = self._topics[asked.topic]
            chunks = scan(self._cluster, info, ranges, self._deadline, next_stored)
        self._scans[asked.scan] = chunks
        partition, offsets, batches = await anext(chunks)
        stored = [(memoryview(batch), annotation) for batch, annotation in batches]
        return protocol.ChunkReply(partition, offsets.stop, stored)

    async def _registry(self) -> UsersPayloads:
        if self._payloads is None:
            self._payloads = UsersPayloads(self._call)
            await self._payloads.load()
        return self._payloads

    async def _schema(self, schema_id: int, subject: str) -> SchemaSource | None:
        try:
            return (await self._registry()).source_of(schema_id, subject)
        except InvalidSchema:
            return None

    async def aclose(self) -> None:
        for chunks in self._scans.values():
            await chunks.aclose()
