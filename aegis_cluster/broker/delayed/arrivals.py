"""Sends and receives outbox batches: batches that one log has decided to append to another.

The idea: a log has one outbox batch at a time for each other log, named by the frame that has
decided it. The receiving log notes that name in the batch's own frame, and keeps the last one of
each source. Unlike a producer, a source is never forgotten.

The rule it protects: an outbox batch is appended once, however often and late it is sent.

A `ForwardBatch` request (`ship`) carries the batch, and a `DelayAnnotation` (`note`) is the
metadata stored in a frame.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.delayed.commands import DelayAnnotation, decode_delay_annotation
from aegis_cluster.broker.replica.state_machine import SliceLoader, StateMachine
from aegis_cluster.broker.transactions.leaders import LeaderCache
from aegis_cluster.errors import AegisError, Unavailable
from aegis_cluster.ids import NO_INDEX, LogId, LogIndex
from aegis_cluster.wire.batch import batch_header, with_append_time
from aegis_cluster.wire.kafka_configs import stamps_append_time
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.delayed import BatchForwarded

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.frames import AppendPosition
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.replica.state_machine import RestorePoint
    from aegis_cluster.ids import ProducerId
    from aegis_cluster.wire.batch import BatchHeader
    from aegis_cluster.wire.frame import FrameHeader
    from aegis_cluster.wire.messages.delayed import ForwardBatch
    from aegis_cluster.wire.protocol import Reply

SHIP_TIMEOUT_MS: Final = 2_000
_KEY: Final = b"arrived"


class ReceivedBatchIndexes(StateMachine):
    """The term and index of the last outbox batch that one log has got from each source.

    The term comes first, because a recovery from a lost majority may use an index again.
    """

    def __init__(self) -> None:
        self._last: dict[LogId, tuple[int, int]] = {}
        self._ahead: dict[LogId, tuple[tuple[int, int], LogIndex]] = {}
        """The outbox batches that this leader has appended, with the index of their frames."""

    def index_of(self, ship: ForwardBatch) -> LogIndex | None:
        """Return None for a new outbox batch, or else the index that has to be committed before it
        is certain that the log has it."""
        committed = (self._last.get(ship.source, (0, 0)), NO_INDEX)
        last, index = self._ahead.get(ship.source, committed)
        return None if (ship.term, ship.index) > last else index

    def appended(self, ship: ForwardBatch, index: LogIndex) -> None:
        self._ahead[ship.source] = ((ship.term, ship.index), index)

    def apply(self, header: FrameHeader, batch: BatchHeader | None, data: memoryview) -> None:
        # The test for the key quickly skips the many annotations of event stores.
        if _KEY in bytes(data) and (arrived := decode_delay_annotation(data).arrived) is not None:
            self._last[arrived[0]] = arrived[1:]

    def leadership_lost(self) -> None:
        self._ahead.clear()

    def open_transactions(self) -> Iterable[tuple[ProducerId, int]]:
        return ()

    def restored(self, restore: RestorePoint) -> None:
        return

    def slices(self) -> Iterator[list[Any]]:
        return iter([[source, *last] for source, last in sorted(self._last.items())])

    def loader(self) -> SliceLoader:
        chunks: list[list[Any]] = []

        def finish() -> None:
            self._last = {source: (term, index) for source, term, index in chunks}
            self._ahead.clear()

        return SliceLoader(chunks.append, finish)


def receive(
    partition: Partition,
    exchange: Exchange,
    ship: ForwardBatch,
    append: Callable[[DelayAnnotation], tuple[LogIndex, int]],
) -> None:
    """Call `append` unless the log has the outbox batch, and answer once that is committed. It gets
    the note for its frame, and returns the index and first offset of that. Raises `Refused`."""
    arrivals = partition.state.of(ReceivedBatchIndexes)
    index = arrivals.index_of(ship)
    offset = None
    if index is None:
        index, offset = append(DelayAnnotation(arrived=(ship.source, ship.term, ship.index)))
        arrivals.appended(ship, index)

    def answer() -> None:
        # A repeat has no offset of its own.
        exchange.reply(
            BatchForwarded(
                offset=partition.high_watermark - 1 if offset is None else offset,
                is_exact=offset is not None,
            )
        )

    partition.on_commit(index, answer, exchange.refuse)


def append_to_topic(
    env: Environment, partition: Partition, batch: bytes, note: DelayAnnotation
) -> AppendPosition:
    """Append messages that are due. They were checked against their topic when they were
    published, so a stricter setting since then does not refuse them."""
    if stamps_append_time(env.settings_of(partition.log_id)):
        batch = with_append_time(batch, partition.time.now())
    return partition.append(batch, batch_header(batch), note.encode())


class BatchForwarder:
    """Sends the outbox batches of one shard."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._leaders = LeaderCache(env)

    def send(
        self, ship: ForwardBatch, batch: bytes, done: Callable[[AegisError | BatchForwarded], None]
    ) -> None:
        """Try once. `done` gets a reply if the batch is committed."""

        def answered(reply: Reply | AegisError) -> None:
            if isinstance(reply, AegisError):
                self._leaders.failed(ship.log, reply)
            done(reply if isinstance(reply, AegisError) else read(BatchForwarded, reply.fields))

        key = self._leaders.of(ship.log)
        if key is None:
            done(Unavailable("This node does not know the partition."))
        else:
            self._env.call(key, ship, answered, wait_ms=SHIP_TIMEOUT_MS, parts=[batch])
