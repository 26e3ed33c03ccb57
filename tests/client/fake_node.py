"""A fake node that answers clients in the test's own event loop: in simulated time under `run`,
and over real sockets under `run_on_sockets`.

Tests can replace its answers api by api. Such a function gets the request and returns the fields of
the reply, or fields and raw parts. It may raise an `AegisError` to refuse, or return None to send
no answer.
"""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

from aegis_cluster import versions
from aegis_cluster.errors import AegisError, NotLeader
from aegis_cluster.ids import LogId, LogIndex, Member, NodeId, Term
from aegis_cluster.testing.simulator.event_loop import SimulatedLoop
from aegis_cluster.wire.batch import decode_batch
from aegis_cluster.wire.codes import error_to_reply
from aegis_cluster.wire.descriptions import (
    NodeInfo,
    PartitionInfo,
    TopicInfo,
    TopicSettings,
    node_to_fields,
    topic_to_fields,
)
from aegis_cluster.wire.frame import decode_header, encode_data_frame, frame_payload
from aegis_cluster.wire.hello import Hello
from aegis_cluster.wire.layout import batch_header
from aegis_cluster.wire.protocol import (
    PROTOCOL_VERSION,
    Api,
    Request,
    WireBuffer,
    decode_request,
    encode_reply,
)
from tests.client.listeners import RealListeners, SimulatedListeners
from tests.places import run_simulated
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Coroutine, Sequence

    from tests.client.listeners import Send

    Answer = Callable[[Request], Any]

CLUSTER_ID = "fake"
MEMBER = Member(NodeId(1), "one")
TIME_MS = 1_700_000_000_000


def topic_info(
    name: str = "t", *, partitions: int = 1, first_log: int = 1, max_message_bytes: int = 1_000
) -> TopicInfo:
    placed = tuple(
        PartitionInfo(number, LogId(first_log + number), (MEMBER,)) for number in range(partitions)
    )
    settings = TopicSettings(
        max_message_bytes=max_message_bytes, partitioner="murmur2", key_check="on"
    )
    return TopicInfo(name, settings, placed)


class FakeNode:
    """Has a control and a data listener, leads every partition and keeps what is produced."""

    def __init__(self, *topics: TopicInfo, base_port: int | None = None) -> None:
        loop = asyncio.get_running_loop()
        self._listeners = (
            SimulatedListeners(self._take, loop)
            if isinstance(loop, SimulatedLoop)
            else RealListeners(self._take, base_port)
        )
        self.base_port = self._listeners.base_port
        self.topics = {topic.name: topic for topic in topics}
        self.frames: dict[int, list[bytes]] = {}
        self.produced: list[list[tuple[int, list[bytes | None]]]] = []
        """For each produce request, the log and the values of each batch."""
        self.requests: list[Request] = []
        self.answers: dict[Api, Answer] = {
            Api.HELLO: self.hello,
            Api.METADATA: self.metadata,
            Api.INIT_PRODUCER: lambda _: [7, 0],
            Api.PRODUCE: self.produce,
            Api.FETCH: self.fetch,
            Api.LIST_OFFSETS: self.list_offsets,
            Api.CREATE_TOPIC: lambda _: [1],
            Api.DELETE_TOPIC: lambda _: [1],
        }
        self._waiting: set[asyncio.Task[None]] = set()

    @property
    def endpoint(self) -> str:
        return f"tcp://127.0.0.1:{self.base_port + 1}"

    async def close(self) -> None:
        """Close the sockets and stop answering, as if the process had ended."""
        for task in self._waiting:
            task.cancel()
        await self._listeners.close()
        await asyncio.gather(*self._waiting, return_exceptions=True)

    def _take(self, message: Sequence[WireBuffer], send: Send) -> None:
        request = decode_request(message)
        self.requests.append(request)
        task = asyncio.create_task(self._answer(request, send))
        self._waiting.add(task)
        task.add_done_callback(self._waiting.discard)

    async def _answer(self, request: Request, send: Send) -> None:
        code, parts = 0, []
        try:
            result = self.answers[Api(request.api)](request)
            if asyncio.iscoroutine(result):
                result = await result
            if result is None:
                return
            if isinstance(result, bytes):
                await send([result])
                return
            fields, parts = result if isinstance(result, tuple) else (result, [])
        except AegisError as error:
            code, fields = error_to_reply(error)
        reply = encode_reply(request.api, fields, parts, correlation=request.correlation, code=code)
        await send(reply)

    def count(self, api: Api) -> int:
        return sum(request.api == api for request in self.requests)

    # ---- the default answers

    def hello(self, _: Request) -> list[Any]:
        return Hello(PROTOCOL_VERSION, "peer", CLUSTER_ID, 1, "one", "boot", 0).to_fields()

    release = versions.NEWEST

    def metadata(self, request: Request) -> list[Any]:
        info = NodeInfo(NodeId(1), "one", "node-1", "127.0.0.1", self.base_port, 1, "boot")
        names = sorted(self.topics) if request.fields[1] is None else request.fields[1]
        topics = [
            [topic_to_fields(topic), [1] * len(topic.partitions)]
            for name in names
            if (topic := self.topics.get(name))
        ]
        return [CLUSTER_ID, 1, 1, [node_to_fields(info)], topics, self.release]

    def produce(self, request: Request) -> list[Any]:
        items = request.fields[0]
        log_ids = [item[0] for item in items]
        results = [self.append(g, bytes(p)) for g, p in zip(log_ids, request.parts, strict=True)]
        values = [[r.value for r in decode_batch(part)] for part in request.parts]
        self.produced.append(list(zip(log_ids, values, strict=True)))
        return [[[0, offset, TIME_MS] for offset in results]]

    def append(self, log_id: int, batch: bytes) -> int:
        """Append a batch to a log, and return its first offset."""
        frames = self.frames.setdefault(log_id, [])
        offset = self.end(log_id)
        frames.append(
            encode_data_frame(
                log_id=LogId(log_id),
                index=LogIndex(len(frames) + 1),
                term=Term(1),
                time_ms=TIME_MS,
                previous_chain=decode_header(frames[-1]).chain if frames else bytes(8),
                batch=batch,
                base_offset=offset,  # type: ignore[arg-type]
            ).data
        )
        return offset

    def end(self, log_id: int) -> int:
        frames = self.frames.get(log_id)
        return _offsets(frames[-1])[1] if frames else 0

    async def fetch(self, request: Request) -> tuple[list[Any], list[WireBuffer]]:
        """Wait for new messages, as a leader does, but for 20 ms at most."""
        wait_ms, items = request.fields[:2]
        if not any(offset < self.end(log_id) for log_id, offset, *_ in items):
            await asyncio.sleep(min(wait_ms, 20) / 1000)
        parts: list[WireBuffer] = []
        for log_id, offset, *_ in items:
            frames = self.frames.get(log_id, [])
            parts.append(b"".join(frame for frame in frames if _offsets(frame)[1] > offset))
        return [[[0, self.end(log_id), 0] for log_id, *_ in items]], parts

    def list_offsets(self, request: Request) -> list[Any]:
        return [[[0, 0, self.end(log_id), self.end(log_id)] for log_id in request.fields[0]]]


def _offsets(frame: bytes) -> tuple[int, int]:
    """The first offset of a frame, and the one after its last."""
    header = batch_header(memoryview(frame)[decode_header(frame).size - _payload_size(frame) :])
    return header.base_offset, header.base_offset + header.last_offset_delta + 1


def _payload_size(frame: bytes) -> int:
    return len(frame_payload(frame, decode_header(frame)))


def mute(_: Request) -> None:
    """Send no answer."""


def no_leader(_: Request) -> None:
    raise NotLeader("nobody leads")


async def until(condition: Callable[[], bool], seconds: float = WAIT_MAX_S) -> None:
    """Wait in the event loop for a condition that has no event of its own."""
    async with asyncio.timeout(seconds):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.001)


@asynccontextmanager
async def fake_node(*topics: TopicInfo) -> AsyncIterator[FakeNode]:
    node = FakeNode(*topics)
    try:
        yield node
    finally:
        await node.close()


def run(test: Coroutine[Any, Any, None]) -> None:
    """Run a test in simulated time. It fails if the loop reports an unhandled error."""
    _watch(test, run_simulated)


def run_on_sockets(test: Coroutine[Any, Any, None]) -> None:
    """Like `run`, for a test of real sockets, threads or event loops."""
    _watch(test, asyncio.run)


def _watch(test: Coroutine[Any, Any, None], runner: Callable[[Any], None]) -> None:
    complaints: list[str] = []

    async def watched() -> None:
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: complaints.append(str(context))
        )
        await asyncio.wait_for(test, 2 * WAIT_MAX_S)

    runner(watched())
    assert not complaints, "\n".join(complaints)
