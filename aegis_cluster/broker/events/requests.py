"""Handles requests about event streams, which `wire.messages.events` declares.

An append is one batch and therefore one frame, so either all of its events are stored or none. Its
records are ordered by stream.

With a transactional id, the batch belongs to that transaction, and is its only one in this
partition. Its streams are locked until the transaction ends. Until then, clients that read or
append to them have to retry.

Each append gets a stamp, a hybrid logical timestamp by which readers merge partitions. Sealing a
stamp promises that no lower one will be written. Marks are changes of a stream's settings, and a
frame's annotation lists its streams and versions.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec.structs import astuple

from aegis_cluster.broker.events.indexer import Indexer
from aegis_cluster.broker.events.reads import Reads, list_streams, read_prefix
from aegis_cluster.broker.events.recent import RecentSpans
from aegis_cluster.broker.events.repeats import Repeat
from aegis_cluster.broker.events.rows import PreparedAppends
from aegis_cluster.broker.events.sequencer import Sequencer
from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.broker.network.exchange import ResultCollector, error_result
from aegis_cluster.broker.records.produce import ProduceCall, check_batch
from aegis_cluster.errors import (
    AegisError,
    Corruption,
    InvalidBatch,
    InvalidTopic,
    MessageTooLarge,
    PeerViolation,
    StreamHeld,
    Throttled,
)
from aegis_cluster.ids import ProducerId
from aegis_cluster.limits import ANNOTATION_BYTES_MAX, EVENT_READ_BYTES_MAX, EVENTS_PER_APPEND_MAX
from aegis_cluster.wire.descriptions import EVENT_STORE
from aegis_cluster.wire.event_frames import (
    ANY,
    BEFORE,
    DELETED,
    EVENT_ID_BYTES,
    EXISTS,
    MAX_AGE_MS,
    MAX_COUNT,
    NO_STREAM,
    SETTINGS_PREFIX,
    SYSTEM_PREFIX,
    TOMBSTONE,
    encode_annotation,
)
from aegis_cluster.wire.layout import TRANSACTIONAL_BIT
from aegis_cluster.wire.messages.base import Results
from aegis_cluster.wire.messages.events import (
    Append,
    Appended,
    AppendEvents,
    AskStamps,
    ListStreams,
    ReadPrefix,
    ReadStream,
    ReadStreams,
    ReserveStamps,
    Stamped,
    StreamAppend,
    StreamRead,
    StreamsRead,
)

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.events.table import AppendDecision
    from aegis_cluster.broker.network.clients import Clients
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.records.produce import Admit
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.ids import LogId, LogIndex
    from aegis_cluster.wire.batch import BatchHeader
    from aegis_cluster.wire.protocol import WireBuffer

_NUMBERS: Final = frozenset({BEFORE, MAX_COUNT, MAX_AGE_MS})
_LIMITS: Final = frozenset({MAX_COUNT, MAX_AGE_MS})
"""The settings that None removes."""
_SWITCHES: Final = frozenset({DELETED, TOMBSTONE})


@dataclass(slots=True, eq=False)
class _LeaderState:
    """The state that this shard keeps for one term in which it leads a partition."""

    sequencer: Sequencer
    recent: RecentSpans


class EventRequests:
    """Handles the event-store requests of one shard.

    admit: checks with the transaction coordinator that a batch may be appended.
    """

    def __init__(self, env: Environment, clients: Clients, admit: Admit) -> None:
        self._env = env
        self._clients = clients
        self._admit = admit
        self._indexer = Indexer(
            env.partitions, env.transport.run_in_thread, env.context.event_index
        )
        self.removed = self._indexer.removed
        self._leader_states: dict[LogId, _LeaderState] = {}
        self._newest: dict[str, int] = {}
        """By topic, the highest stamp of the replicas here. It is looked up once in a tick."""
        env.registry.register(
            handlers={
                AppendEvents: self._append,
                ReserveStamps: self._reserve,
                AskStamps: self._stamps,
                ReadStream: self._read,
                ReadStreams: self._read_many,
                ReadPrefix: self._read_prefix,
                ListStreams: self._list,
            },
            tick=self._tick,
        )

    def advanced(self, partition: Partition) -> None:
        """Note that a partition has applied frames, or has changed its role."""
        self._indexer.advanced(partition)
        if (led := self._leader_states.get(partition.log_id)) is not None:
            led.sequencer.advance()

    def _tick(self) -> None:
        self._indexer.tick()
        self._newest.clear()
        for log_id, led in list(self._leader_states.items()):
            led.sequencer.advance()
            if not led.sequencer.is_current:
                del self._leader_states[log_id]

    def close(self) -> None:
        """Close the index, after all helper threads have ended."""
        self._indexer.close()

    def _partition(self, log_id: LogId) -> tuple[Partition, int]:
        """Return an event store's partition, which this shard leads, and its message size limit."""
        settings = self._env.settings_of(log_id)
        if not settings.holds_events:
            topic = self._env.replica(log_id).name.topic
            raise InvalidTopic(
                f"Topic {topic!r} is of kind {settings.kind!r}, not {EVENT_STORE!r}: it has"
                " no streams of events. Use another topic."
            )
        return self._env.leader(log_id), settings.max_message_bytes

    def _lead(self, partition: Partition) -> _LeaderState:
        if not partition.is_ready_leader:
            raise partition.integrity.not_serving_error()
        led = self._leader_states.get(partition.log_id)
        if led is not None and led.sequencer.is_current:
            return led
        if led is not None:
            led.sequencer.advance()
        sequencer = Sequencer(self._env, partition)
        led = _LeaderState(sequencer, RecentSpans(sequencer.state_machine.remembered // 8 + 2))
        self._leader_states[partition.log_id] = led
        return led

    # ---- stamps

    def _after(self, partition: Partition, seen: int) -> int:
        """Return the stamp that an append has to exceed. With those of the store's other replicas,
        a clock that is ahead misorders unrelated writers only until its frames are replicated."""
        name = partition.name.topic
        here = self._env.partitions
        if name not in self._newest:
            topic = self._env.topic_of(partition.log_id)
            logs = [] if topic is None else [placed.log_id for placed in topic.partitions]
            stamps = [here[log].state.of(EventStateMachine).stamp for log in logs if log in here]
            self._newest[name] = max(stamps, default=0)
        return max(seen, self._newest[name])

    def _reserve(self, exchange: Exchange, request: ReserveStamps) -> None:
        results: list[Stamped | list[Any]] = []
        for item in request.items:
            try:
                partition, _ = self._partition(item.log)
                after = self._after(partition, item.after)
                stamp = self._lead(partition).sequencer.reserve(after, item.hold_ms)
                results.append(Stamped(code=0, stamp=stamp, end=partition.high_watermark))
            except AegisError as error:
                results.append(error_result(error))
        exchange.reply(Results(results=results))

    def _stamps(self, exchange: Exchange, request: AskStamps) -> None:
        call = ResultCollector(
            len(request.items), lambda results: exchange.reply(Results(results=results))
        )

        def settle(slot: int, partition: Partition) -> None:
            stamp = partition.state.of(EventStateMachine).stamp
            call.settle(slot, Stamped(code=0, stamp=stamp, end=partition.high_watermark))

        for slot, item in enumerate(request.items):
            refuse = partial(call.refuse, slot)
            try:
                partition, _ = self._partition(item.log)
                answer = partial(settle, slot, partition)
                if item.stamp:
                    self._lead(partition).sequencer.seal(item.stamp, answer, refuse)
                else:
                    partition.after_read_index(answer, refuse)
            except AegisError as error:
                refuse(error)

    # ---- appends

    def _append(self, exchange: Exchange, request: AppendEvents) -> None:
        items = request.appends
        if len(items) != len(exchange.parts) or not items:
            raise PeerViolation("The request does not have one batch for each append.")
        for item in items:
            for stream in item.streams:
                _check_stream(stream)
        call = ProduceCall(exchange, self._clients, len(items))
        for slot, (item, part) in enumerate(zip(items, exchange.parts, strict=True)):
            try:
                self._admit_append(call, slot, item, part)
            except AegisError as error:
                call.refuse(slot, error)

    def _admit_append(self, call: ProduceCall, slot: int, item: Append, part: WireBuffer) -> None:
        partition, largest = self._partition(item.log)
        batch = bytes(part)
        header = check_batch(batch, largest)
        _check_records(header, item)
        appending = _Appending(call, slot, partition, item, batch, header)
        if item.transactional_id is None:
            self._queue(appending)
            return
        go = partial(call.attempt, slot, partial(self._queue, appending))
        self._admit(partition, header, item.transactional_id, go, False)

    def _queue(self, append: _Appending) -> None:
        led = self._lead(append.partition)
        item = append.item
        until_ms = 0
        sequencer = led.sequencer
        if item.reserved:
            sequencer.observe(item.after)
            stamp = item.after
            until_ms = sequencer.release(item.reserved)
        else:
            stamp = sequencer.issue(self._after(append.partition, item.after))
        if item.transactional_id is None:
            work = partial(self._decide, append, led, stamp, None)
        else:
            work = partial(self._decide_transactional, append, led, stamp)
        sequencer.in_turn(stamp, work, partial(append.call.refuse, append.slot), until_ms)

    def _decide_transactional(self, append: _Appending, led: _LeaderState, stamp: int) -> None:
        """Append the batch of a transaction. Its producer's sequence number identifies a repeat."""
        partition = append.partition
        header = append.header
        sequence_check = partition.state.producers.decide(header)
        if sequence_check.error is not None:
            append.answer(
                error_result(sequence_check.error), sequence_check.wait_for, is_proposer=False
            )
            return
        producer = ProducerId(header.producer_id)
        prepared = partition.state.of(EventStateMachine).prepared_by(producer)
        if sequence_check.known is None and header.base_sequence == 0:
            self._decide(append, led, stamp, producer)
        elif sequence_check.known is not None and prepared is not None:
            append.answer(_result(prepared, stamp), prepared.index, is_proposer=False)
        else:
            raise InvalidBatch(
                "The transaction has already written to this partition. Put all its events"
                " for the partition into one append."
            )

    def _decide(
        self, append: _Appending, led: _LeaderState, stamp: int, producer: ProducerId | None
    ) -> None:
        state_machine = led.sequencer.state_machine
        item = append.item
        try:
            decision = state_machine.decide(item.streams, transaction=producer is not None)
            if decision.error is not None:
                # The positions of the streams that would be refused on their own.
                obstacles = state_machine.obstacles(item.streams)
                decision.error.details |= {"stamp": stamp, "obstacles": obstacles}
            earlier = state_machine.stored_events(item.streams) if decision.known else []
            repeat = Repeat(append.partition, earlier, append.batch) if earlier else None
        except Corruption as error:
            raise append.partition.integrity.unreadable(error) from error
        if isinstance(decision.error, StreamHeld):
            raise decision.error
        if decision.error is not None:
            append.answer(error_result(decision.error), decision.wait_for, is_proposer=False)
            return
        if repeat is not None:
            append.answer_repeat(_earlier_result(decision, stamp), decision.wait_for, repeat)
            return
        led.sequencer.check_open(stamp)
        annotation = encode_annotation(decision.numbered, stamp, item.ranks)
        if len(annotation) > ANNOTATION_BYTES_MAX:
            raise MessageTooLarge(
                f"The names and ids of an append's events take {len(annotation)} bytes, over the"
                f" limit of {ANNOTATION_BYTES_MAX}. Append fewer events at a time.",
                have=len(annotation),
                at_most=ANNOTATION_BYTES_MAX,
            )
        has_only_marks = all(events.marks for events in decision.numbered if events.ids)
        stored = append.partition.append(
            append.batch, append.header, annotation, frees_space=has_only_marks
        )
        index = stored.index
        offset = stored.base_offset
        time_ms = stored.time_ms
        led.sequencer.written(stamp, index)
        led.recent.appended(decision.numbered, index, offset)
        state_machine.appended(
            decision.numbered, index=index, offset=offset, time_ms=time_ms, producer=producer
        )
        result = _result(PreparedAppends(decision.numbered, index, offset, time_ms), stamp)
        append.answer(result, index, is_proposer=True)

    # ---- reads

    def _read(self, exchange: Exchange, request: ReadStream) -> None:
        partition, _ = self._partition(request.log)

        def answer(results: list[StreamRead | StreamHeld], frames: bytes) -> None:
            (result,) = results
            if isinstance(result, StreamHeld):
                exchange.refuse(result)
            else:
                exchange.reply(result, [frames])

        reads = Reads(partition, request.bytes_max, None, answer)
        self._confirm(exchange, partition, reads, [request], exchange.refuse)

    def _read_many(self, exchange: Exchange, request: ReadStreams) -> None:
        parts = [b""] * len(request.items)
        call = ResultCollector(
            len(parts), lambda results: exchange.reply(Results(results=results), parts)
        )
        share = EVENT_READ_BYTES_MAX // len(parts)

        def answer(slot: int, results: list[StreamRead | StreamHeld], frames: bytes) -> None:
            if len(frames) + sum(map(len, parts)) > 2 * EVENT_READ_BYTES_MAX:
                call.refuse(slot, Throttled("These streams do not fit one reply; ask for each."))
            else:
                parts[slot] = frames
                call.settle(
                    slot, StreamsRead(code=0, results=[_with_code(read) for read in results])
                )

        for slot, item in enumerate(request.items):
            try:
                partition, _ = self._partition(item.log)
                recent = self._lead(partition).recent
                reads = Reads(partition, min(share, item.bytes_max), recent, partial(answer, slot))
                self._confirm(exchange, partition, reads, item.reads, partial(call.refuse, slot))
            except AegisError as error:
                call.refuse(slot, error)

    def _confirm(
        self,
        exchange: Exchange,
        partition: Partition,
        reads: Reads,
        asked: Sequence[ReadStream],
        refuse: Callable[[AegisError], None],
    ) -> None:
        set_aside = partial(self._set_aside, exchange)
        partition.after_read_index(
            partial(reads.run, asked, self._indexer, refuse, set_aside), refuse
        )

    def _read_prefix(self, exchange: Exchange, request: ReadPrefix) -> None:
        partition, _ = self._partition(request.log)
        self._set_aside(exchange, request.bytes_max)
        read_prefix(self._indexer, partition, exchange, request)

    def _list(self, exchange: Exchange, request: ListStreams) -> None:
        partition, _ = self._partition(request.log)
        answer = partial(list_streams, self._indexer, partition, exchange, request)
        partition.after_read_index(answer, exchange.refuse)

    def _set_aside(self, exchange: Exchange, size: int) -> None:
        self._clients.set_aside(exchange.client, size)
        exchange.on_answer(partial(self._clients.set_aside, exchange.client, -size))


class _Appending(NamedTuple):
    """One append of a request."""

    call: ProduceCall
    slot: int
    partition: Partition
    item: Append
    batch: bytes
    header: BatchHeader

    def answer(
        self, result: Appended | list[Any], wait_for: LogIndex, *, is_proposer: bool
    ) -> None:
        """Set the result once `wait_for` is committed."""
        settle = partial(self.call.settle, self.slot, result)
        self.partition.on_commit(
            wait_for, settle, partial(self.call.refuse, self.slot), is_proposer=is_proposer
        )

    def answer_repeat(self, result: Appended, wait_for: LogIndex, repeat: Repeat) -> None:
        """Set the result once `wait_for` is committed, if the repeat is a true one."""
        settle = partial(self.call.settle, self.slot, result)
        refuse = partial(self.call.refuse, self.slot)
        confirm = partial(repeat.confirm, settle, refuse)
        self.partition.on_commit(wait_for, confirm, refuse, is_proposer=False)


def _with_code(read: StreamRead | StreamHeld) -> list[Any]:
    return error_result(read) if isinstance(read, StreamHeld) else [0, *astuple(read)]


def _earlier_result(decision: AppendDecision, stamp: int) -> Appended:
    """Return the result for a repeated append."""
    known = decision.known
    versions = tuple([(events.first, events.last) for events in known])
    return Appended(
        code=0,
        offsets=tuple([events.offset for events in known]),
        time_ms=known[0].time_ms,
        versions=versions,
        known=True,
        stamp=stamp,
    )


def _result(prepared: PreparedAppends, stamp: int) -> Appended:
    """Return the result for events that were appended now or earlier by the same transaction."""
    offsets = []
    versions = []
    offset = int(prepared.offset)
    for _stream, first, ids, _marks in prepared.streams:
        if count := len(ids) // EVENT_ID_BYTES:
            offsets.append(offset)
            versions.append((first, first + count - 1))
            offset += count
    return Appended(
        code=0,
        offsets=tuple(offsets),
        time_ms=prepared.time_ms,
        versions=tuple(versions),
        known=False,
        stamp=stamp,
    )


def _check_records(header: BatchHeader, item: Append) -> None:
    """Check that the batch has one record for each event, and a producer only within a transaction.

    Outside of transactions, only the event ids identify a repeat.
    """
    count = sum(len(stream.ids) for stream in item.streams) // EVENT_ID_BYTES
    if header.count != count:
        raise InvalidBatch(
            "The append's batch does not have one record for each event of its streams."
        )
    if bool(header.attributes & TRANSACTIONAL_BIT) != (item.transactional_id is not None):
        raise InvalidBatch("A transaction's append comes with its id, and no other does.")
    if header.producer_id >= 0 and item.transactional_id is None:
        raise InvalidBatch("An append has no producer id; its events have ids.")
    if count > EVENTS_PER_APPEND_MAX:
        raise MessageTooLarge(
            f"An append of {count} events is over the limit of {EVENTS_PER_APPEND_MAX}. Append"
            " fewer at a time.",
            have=count,
            at_most=EVENTS_PER_APPEND_MAX,
        )


def _check_stream(append: StreamAppend) -> None:
    """Check one stream of an append. Raises `PeerViolation`."""
    if append.expected < 0 and append.expected not in (ANY, NO_STREAM, EXISTS):
        raise PeerViolation(
            "The expected version of an append is neither a version nor a named state.",
            have=append.expected,
        )
    if not append.stream or len(append.ids) % EVENT_ID_BYTES:
        raise PeerViolation(
            "Cannot append to a stream without a name, or an event without an id of 16 bytes."
        )
    if append.stream.startswith(SYSTEM_PREFIX) != (append.marks is not None):
        raise PeerViolation(
            "Cannot append to a stream with '$': the store reserves these names. Choose another.",
            have=append.stream,
        )
    if append.marks is not None and not append.stream.startswith(SETTINGS_PREFIX):
        raise PeerViolation(
            "Cannot write marks to a stream that is not a settings stream.", have=append.stream
        )
    if append.marks:
        _check_marks(append.marks)


def _check_marks(marks: dict[str, Any]) -> None:
    for name, value in marks.items():
        is_number = name in _NUMBERS and type(value) is int and value >= 0
        is_lifted = name in _LIMITS and value is None
        is_switch = name in _SWITCHES and type(value) is bool
        if not (is_number or is_lifted or is_switch):
            raise PeerViolation("A stream has no such setting.", have=name)
