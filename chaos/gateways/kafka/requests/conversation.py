"""What all conversations share: connections, expected answers, and records.

The idea: a conversation has a topic, a group and a transactional id of its own. If a fault leaves
the outcome of a request open, it is given up, and begun again under another name. So no answer has
to be excused.
"""

from __future__ import annotations

import asyncio
import itertools
import struct
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, ClassVar, Final, TypeVar

import msgspec

from aegis_cluster.kafka import codec
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import cluster, groups, records, transactions
from aegis_cluster.kafka.messages.base import KafkaRequest, MessagePart, Response
from aegis_cluster.testing.simulator.gateways import KAFKA_PORT
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.layout import batch_header

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Sequence

    from chaos.gateways.workload import GatewayWorkload

R = TypeVar("R", bound=Response)

PARTITIONS: Final = 4
"""More than most clusters have nodes, so that some share a leader."""
MISSING: Final = 9
"""A partition that the topic does not have."""
ANSWER_S: Final = 4.0
WAIT_MAX_S: Final = 3.0
"""The longest wait for what follows an answer without being asked for, such as a marker."""
AGAIN_S: Final = 0.2
FAULTS: Final = frozenset(
    {
        ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
        ErrorCode.COORDINATOR_NOT_AVAILABLE,
        ErrorCode.KAFKA_STORAGE_ERROR,
        ErrorCode.LEADER_NOT_AVAILABLE,
        ErrorCode.NOT_COORDINATOR,
        ErrorCode.NOT_ENOUGH_REPLICAS,
        ErrorCode.NOT_LEADER_OR_FOLLOWER,
        ErrorCode.REQUEST_TIMED_OUT,
        ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    }
)
"""The codes that a fault may bring about in the place of any other."""
Versions = Mapping[type[KafkaRequest[Any]], int]
FIRST_PROTOCOL: Final[Versions] = {
    records.ProduceRequest: 9,
    transactions.EndTxnRequest: 3,
    transactions.TxnOffsetCommitRequest: 3,
}
"""The versions of clients that add partitions to a transaction, and keep their epoch."""


class Interrupted(Exception):
    """A fault may be the reason for what has happened. Without faults, it must not happen."""


class WrongAnswer(Exception):
    """No fault explains an answer."""


def codes_in(part: Any) -> Iterator[int]:
    """All error codes of a response, at any depth."""
    for name, value in msgspec.structs.asdict(part).items():
        if name.endswith("error_code"):
            yield value
        for inner in value if isinstance(value, list | tuple) else (value,):
            if isinstance(inner, MessagePart):
                yield from codes_in(inner)


def expect(what: str, got: object, right: object) -> None:
    if got != right:
        raise WrongAnswer(f"{what}: {got!r}, not {right!r}")


def in_time(what: str, holds: object) -> None:
    """Expect something that a pause or a slow disk may prevent."""
    if not holds:
        raise Interrupted(f"too slow: {what}")


class PipelinedConnection:
    """A connection to one gateway, on which requests may follow each other without waiting."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        versions: Versions,
        answer_s: float = ANSWER_S,
    ) -> None:
        """versions: of the requests that are not sent in their newest."""
        self._reader, self._writer, self._versions = reader, writer, versions
        self._answer_s = answer_s
        self._numbers = itertools.count()
        self._unanswered: deque[tuple[int, KafkaRequest[Any], int]] = deque()

    def send(self, request: KafkaRequest[Any], version: int | None = None) -> None:
        """version: None for the usual one."""
        api, number = request.api, next(self._numbers)
        version = (
            self._versions.get(type(request), request.newest_version)
            if version is None
            else version
        )
        head = struct.pack(">hhih", api.key, version, number, 0)
        tags = codec.NO_TAGS if api.is_flexible(version) else b""
        body = b"".join((head, tags, *codec.encode(request, version).chunks()))
        self._writer.write(struct.pack(">i", len(body)) + body)
        if getattr(request, "acks", None) != 0:
            self._unanswered.append((number, request, version))

    async def receive(self, what: str, *codes: ErrorCode) -> Any:
        """The next response, which has to have these errors and no others."""
        response = await self.receive_any()
        errors = [ErrorCode(code) for code in codes_in(response) if code]
        if errors != list(codes) and not FAULTS.isdisjoint(set(errors) - set(codes)):
            raise Interrupted(f"{what}: {errors}")
        expect(what, errors, list(codes))
        return response

    async def receive_any(self) -> Any:
        number, request, version = self._unanswered.popleft()
        async with asyncio.timeout(self._answer_s):
            (size,) = struct.unpack(">i", await self._reader.readexactly(4))
            body = await self._reader.readexactly(size)
        expect("the number of a response", struct.unpack_from(">i", body), (number,))
        tags = request.api.is_flexible(version) and type(request) is not cluster.ApiVersionsRequest
        return codec.decode(request.response(), version, body, 4, tags=tags)

    async def ask(
        self, what: str, request: KafkaRequest[R], *codes: ErrorCode, version: int | None = None
    ) -> R:
        self.send(request, version)
        response: R = await self.receive(what, *codes)
        return response

    async def insist(self, what: str, request: KafkaRequest[R], *codes: ErrorCode) -> R:
        """Ask for a while, if the request may be repeated and needs leaders that are new."""
        for _ in range(round(WAIT_MAX_S / AGAIN_S)):
            with suppress(Interrupted):
                return await self.ask(what, request, *codes)
            await asyncio.sleep(AGAIN_S)
        return await self.ask(what, request, *codes)

    async def is_silent(self, seconds: float) -> bool:
        """Whether the next response has not come after this time; otherwise it is lost."""
        try:
            async with asyncio.timeout(seconds):
                first = self._unanswered[0]
                response = await self.receive_any()
        except TimeoutError:
            self._unanswered.appendleft(first)
            return True
        if not FAULTS.isdisjoint(codes_in(response)):
            raise Interrupted(f"an early answer: {response}")
        return False

    def close(self) -> None:
        self._writer.close()


class Conversation:
    """One attempt at a conversation. name: of its topic, its group and its transactional id."""

    versions: ClassVar[Versions] = FIRST_PROTOCOL

    def __init__(self, workload: GatewayWorkload, name: str) -> None:
        self.workload = workload
        self.rng = workload.rng
        self.name = name
        self._lines: list[PipelinedConnection] = []

    async def run(self) -> None:
        """Raises `WrongAnswer`, `Interrupted`, `OSError` or `EOFError`."""
        raise NotImplementedError

    def close(self) -> None:
        for line in self._lines:
            line.close()

    async def dial(self, host: str | None = None) -> PipelinedConnection:
        async with asyncio.timeout(ANSWER_S):
            opened = await asyncio.open_connection(host or self.workload.some_host(), KAFKA_PORT)
        self._lines.append(line := PipelinedConnection(*opened, self.versions))
        return line

    async def leader(self) -> tuple[str, list[int]]:
        """The host that leads most partitions of the topic, and these."""
        wanted = cluster.MetadataRequest([cluster.MetadataRequestTopic(name=self.name)], False)
        response = await (await self.dial()).insist("metadata", wanted)
        partitions = response.topics[0].partitions
        expect(
            "partitions",
            [at.partition_index for at in partitions],
            [*range(PARTITIONS)],
        )
        led = [
            (node.host, [at.partition_index for at in partitions if at.leader_id == node.node_id])
            for node in response.brokers
        ]
        return max(led, key=lambda pair: len(pair[1]))

    async def coordinator(self) -> str:
        """The host of the group's coordinator."""
        wanted = cluster.FindCoordinatorRequest(coordinator_keys=[self.name])
        response = await (await self.dial()).insist("the coordinator", wanted)
        return response.coordinators[0].host

    async def eventually(self, what: str, holds: Callable[[], Awaitable[object]]) -> None:
        deadline = asyncio.get_running_loop().time() + WAIT_MAX_S
        while not await holds():
            in_time(what, asyncio.get_running_loop().time() < deadline)
            await asyncio.sleep(AGAIN_S)

    # ---- requests about the topic

    def write(self, batches: dict[int, bytes], **options: Any) -> records.ProduceRequest:
        rows = [records.PartitionProduceData(at, memoryview(data)) for at, data in batches.items()]
        topic = records.TopicProduceData(self.name, rows)
        usual: dict[str, Any] = {"acks": -1, "timeout_ms": 3_000}
        return records.ProduceRequest(topic_data=[topic], **usual | options)

    def read(
        self, offsets: dict[int, int], each_bytes: int = 1 << 20, **options: Any
    ) -> records.FetchRequest:
        rows = [
            records.FetchPartition(at, fetch_offset=offset, partition_max_bytes=each_bytes)
            for at, offset in offsets.items()
        ]
        return records.FetchRequest(topics=[records.FetchTopic(self.name, rows)], **options)

    async def offset_at(
        self, line: PipelinedConnection, partition: int, time_ms: int, **options: Any
    ) -> int:
        """The offset of a time, or of one of the numbers that stand in its place."""
        rows = [records.ListOffsetsPartition(partition, timestamp=time_ms)]
        topics = [records.ListOffsetsTopic(self.name, rows)]
        response = await line.ask("offsets", records.ListOffsetsRequest(topics=topics, **options))
        return response.topics[0].partitions[0].offset

    # ---- requests about the group's offsets

    def commit(
        self, offset: int, member: str = "", epoch: int = -1, *, partition: int = 0, note: str = ""
    ) -> groups.OffsetCommitRequest:
        rows = [groups.OffsetCommitRequestPartition(partition, offset, 7, note)]
        topics = [groups.OffsetCommitRequestTopic(self.name, rows)]
        return groups.OffsetCommitRequest(self.name, epoch, member, topics=topics)

    def commit_within(
        self, producer: tuple[str, int, int], offset: int, member: str = "", epoch: int = -1
    ) -> transactions.TxnOffsetCommitRequest:
        """producer: its transactional id, its id and its epoch."""
        rows = [transactions.TxnOffsetCommitRequestPartition(0, offset)]
        topics = [transactions.TxnOffsetCommitRequestTopic(self.name, rows)]
        name, *identity = producer
        return transactions.TxnOffsetCommitRequest(
            name, self.name, identity[0], identity[1], epoch, member, topics=topics
        )

    def position(self, *, stable: bool = False) -> groups.OffsetFetchRequest:
        topics = [groups.OffsetFetchRequestTopic(self.name, [0])]
        asked = [groups.OffsetFetchRequestGroup(self.name, topics=topics)]
        return groups.OffsetFetchRequest(groups=asked, require_stable=stable)

    async def committed(self, line: PipelinedConnection) -> groups.OffsetFetchResponsePartition:
        response = await line.ask("the group's offset", self.position())
        return response.groups[0].topics[0].partitions[0]


def batch(*times_ms: int, **options: Any) -> bytes:
    """A batch with a record for each time. options: those of `encode_batch`."""
    return encode_batch([(time_ms, b"key", b"value", []) for time_ms in times_ms], **options)


def offsets_of(response: records.ProduceResponse) -> list[int]:
    return [partition.base_offset for partition in response.responses[0].partition_responses]


def partitions_of(response: records.FetchResponse) -> Sequence[records.PartitionData]:
    return response.responses[0].partitions


def batches_of(fetched: records.PartitionData) -> dict[int, bytes]:
    """The batches of a partition's answer, by their first offsets."""
    data, batches = fetched.records or b"", {}
    assert isinstance(data, bytes | memoryview), "the codec reads records in one piece"
    while data:
        header = batch_header(data)
        expect("a batch comes twice", header.base_offset in batches, False)
        batches[header.base_offset], data = bytes(data[: header.size]), data[header.size :]
    return batches
