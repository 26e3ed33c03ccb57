"""Removes the old records of a feed from all files and objects, once its readers have passed them.

The work is that of retention and compaction. This module starts it, and finds out whether it has
ended everywhere. Nothing is stored: the connector repeats its request, and a new leader checks
everything again.

Processors have copies of a feed's rows in topics of their own. Those follow the feed: first the
records in transit between tasks are cut, and then the state and the results are compacted. The
processors that read these results follow in turn.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster import versions
from aegis_cluster.basics.topic_roles import PROCESSOR
from aegis_cluster.broker.replica.expiry import REPARTITION_SUFFIX
from aegis_cluster.broker.transactions.leaders import LeaderCache
from aegis_cluster.errors import AegisError, InvalidTopic, NotLeader, NotReady, PeerViolation
from aegis_cluster.ids import GROUPS_TOPIC, SUBSCRIPTIONS_TOPIC, RecordOffset
from aegis_cluster.wire.descriptions import FEED_KIND
from aegis_cluster.wire.frame import SEAL
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.erasure import (
    AskErased,
    AskReaders,
    Awaited,
    Erased,
    EraseLog,
    ErasureState,
    LogReader,
    LogReaders,
    SealLog,
)
from aegis_cluster.wire.messages.records import LogStart
from aegis_cluster.wire.messages.reports import READER
from aegis_cluster.wire.messages.subscription_admin import (
    AgedLog,
    AskRetentionHolds,
    RetentionHolds,
)

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.maintenance.compaction import Compaction
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.network.transport import PeerKey
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.tiering.writers import RemoteWriters
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.base import Message, Request
    from aegis_cluster.wire.protocol import Reply

CALL_MS: Final = 2_000
AWAITED_MAX: Final = 20
_WITHOUT_COPIES: Final = ("group", "queue", READER)


class _Call(NamedTuple):
    """A request to the leader of a log, or to a certain shard."""

    log: LogId
    request: Request[Any]
    reply: type[Message]
    shard: PeerKey | None = None


type _Steps = Generator[list[_Call], list[Any], Any]
"""Yields calls, and gets their replies, with None for each that has failed."""


@dataclass(slots=True)
class _Copies:
    """How far the topics of processors have followed an erasure.

    staged_ms: when the newest stage has begun.
    sealed: the offsets of the logs in this stage.
    """

    before: int
    staged_ms: int
    stage: int = 0
    sealed: dict[LogId, int] = field(default_factory=dict)


class Erasures:
    """Handles the erasures of one shard's partitions."""

    def __init__(
        self, env: Environment, compaction: Compaction, remote: RemoteWriters | None
    ) -> None:
        self._env = env
        self._compaction = compaction
        self._remote = remote
        self._leaders = LeaderCache(env)
        self._copies: dict[LogId, dict[tuple[str, ...], _Copies]] = {}
        """By log, and by the way on which the erasure has come there."""
        self._wipes: dict[LogId, tuple[int, int]] = {}
        """For each replica, its last erased offset and the wipe of the journal that follows it."""
        env.registry.register(
            handlers={SealLog: self._seal, EraseLog: self._erase},
            peer_handlers={
                SealLog: self._seal,
                EraseLog: partial(self._erase, is_copy=True),
                AskErased: self._answer_leader,
            },
            on_metadata=self._forget_deleted,
        )

    def _forget_deleted(self) -> None:
        for known in (self._copies, self._wipes):
            for log_id in known.keys() - self._env.partitions.keys():
                del known[log_id]

    def _leader(self, log_id: LogId) -> tuple[Partition, TopicInfo]:
        partition = self._env.leader(log_id)
        topic = self._env.topic_of(log_id)
        if topic is None:
            raise NotLeader("No topic has this partition; ask for metadata.")
        if partition.is_internal or topic.settings.holds_events or topic.role.forbids_removal:
            raise InvalidTopic(f"The records of {partition.name} cannot be erased.")
        if not versions.supports_feature(versions.ERASURES, self._env.metadata.release):
            raise versions.not_finalized("Erasures", self._env.metadata.release)
        return partition, topic

    def _seal(self, exchange: Exchange, request: SealLog) -> None:
        partition, _ = self._leader(request.log)
        index = partition.append_state_entry(SEAL, frees_space=True)
        partition.step()  # the log ends with that frame now
        reply = LogStart(offset=partition.log.end_offset)
        partition.on_commit(index, partial(exchange.reply, reply), exchange.refuse)

    # ---- on the leader

    def _erase(self, exchange: Exchange, request: EraseLog, *, is_copy: bool = False) -> None:
        def reply(awaited: list[Awaited]) -> None:
            exchange.reply(ErasureState(tuple(awaited[:AWAITED_MAX])))

        self._run(self._steps(request, is_copy=is_copy), None, reply, exchange.refuse)

    def _steps(self, request: EraseLog, *, is_copy: bool) -> _Steps:
        """Return what the erasure waits for."""
        partition, topic = self._leader(request.log)
        before = RecordOffset(min(request.before, partition.high_watermark))
        is_feed = topic.settings.kind == FEED_KIND
        is_cut = is_feed or not topic.settings.compacts
        is_sink = is_copy and not is_cut and topic.role is not PROCESSOR
        readers: list[LogReader] = []
        if is_cut or is_sink:
            readers = yield from self._readers(partition)
            partition, topic = self._leader(request.log)
        processors = [
            it for it in readers if it.writes is not None and it.name not in request.passed
        ]
        if behind := _behind(
            partition, readers if is_cut else processors, before, request.copied_to
        ):
            return behind
        if is_cut and before > partition.log_start_offset:
            if not (is_feed or is_copy):
                return [Awaited("topic", topic.name)]
            partition.advance_log_start(before)
        awaited = yield from self._replicas(partition, before)
        if self._remote is not None and self._remote.has_objects_before(partition, before):
            awaited.append(Awaited("storage"))
        if processors and (is_feed or is_sink):
            awaited += yield from self._processors(request, processors)
        return awaited

    def _readers(self, partition: Partition) -> _Steps:
        """Ask all coordinators. Raises `NotReady` unless each answers."""
        topic, number = partition.name
        log_id = partition.log_id
        known = self._env.metadata.topics
        groups, queues = (
            known[name].partitions if name in known else ()
            for name in (GROUPS_TOPIC, SUBSCRIPTIONS_TOPIC)
        )
        aged = (AgedLog(topic, log_id, partition.log_start_offset, False),)
        replies = yield [
            *(
                _Call(it.log_id, AskReaders(it.partition, topic, number, log_id), LogReaders)
                for it in groups
            ),
            *(
                _Call(it.log_id, AskRetentionHolds(it.partition, aged), RetentionHolds)
                for it in queues
            ),
        ]
        if None in replies:
            raise NotReady(f"A coordinator has not said who reads {partition.name}.")
        readers = [reader for reply in replies[: len(groups)] for reader in reply.readers]
        holds = (offset for reply in replies[len(groups) :] for _, offset in reply.lowest)
        return [*readers, *(LogReader("queue", "", offset) for offset in holds)]

    def _replicas(self, partition: Partition, before: int) -> _Steps:
        log_id = partition.log_id
        members = partition.replica.membership.members
        replies = yield [
            _Call(
                log_id,
                AskErased(log_id, member.incarnation, before),
                Erased,
                self._env.shard_of(member.node, log_id),
            )
            for member in members
        ]
        return [
            Awaited("node", str(member.node))
            for member, reply in zip(members, replies, strict=True)
            if reply is None or not reply.is_erased
        ]

    def _processors(self, request: EraseLog, readers: Sequence[LogReader]) -> _Steps:
        # Each partition of a feed asks with a seal of its own, and the latest covers the others.
        known = self._copies.setdefault(request.log, {})
        copies = known.get(request.passed)
        if copies is None or copies.before < request.before:
            copies = known[request.passed] = _Copies(request.before, self._env.now_ms)
        passed = (*request.passed, *sorted(reader.name for reader in readers))
        stages = _stages([*self._env.metadata.topics.values()], readers)
        while (stage := copies.stage) < len(stages):
            # A task may commit an offset before the consistent point that replaces its rows. Its
            # files lose them later still.
            if stage in (0, len(stages) - 1) and not copies.sealed:
                since_ms = self._env.now_ms - copies.staged_ms
                if busy := [
                    Awaited("workers", it.name) for it in readers if it.swept_ms > since_ms
                ]:
                    return busy
            logs = {it.log_id: topic.name for topic in stages[stage] for it in topic.partitions}
            sealed = copies.sealed
            new = [log_id for log_id in logs if log_id not in sealed]
            # A log is cut at the next request, so that a query under way gets its answer first.
            asked = {log_id: sealed[log_id] for log_id in logs if log_id in sealed}
            replies = yield [_Call(log_id, SealLog(log_id), LogStart) for log_id in new]
            sealed |= {log_id: it.offset for log_id, it in zip(new, replies, strict=True) if it}
            replies = yield [
                _Call(log_id, EraseLog(log_id, offset, offset, passed), ErasureState)
                for log_id, offset in asked.items()
            ]
            answered = {log_id: it for log_id, it in zip(asked, replies, strict=True) if it}
            silent = sorted({name for log_id, name in logs.items() if log_id not in answered})
            awaited = [each for state in answered.values() for each in state.awaited]
            if awaited or silent:
                return [*awaited, *(Awaited("topic", name) for name in silent)]
            if copies.stage == stage:  # a repeated request may have gone on meanwhile
                copies.stage += 1
                copies.sealed = {}
                copies.staged_ms = self._env.now_ms
        return []

    def _run(
        self,
        steps: _Steps,
        replies: Any,
        done: Callable[[Any], None],
        refuse: Callable[[AegisError], None],
    ) -> None:
        """Continue the steps with the replies to their last calls."""
        try:
            calls = steps.send(replies)
        except StopIteration as end:
            done(end.value)
            return
        except AegisError as error:
            refuse(error)
            return
        answers: dict[int, Message | None] = {}

        def answered(number: int, reply: Reply | AegisError) -> None:
            answers[number] = None
            if isinstance(reply, AegisError):
                self._leaders.failed(calls[number].log, reply)
            else:
                with suppress(PeerViolation):
                    answers[number] = read(calls[number].reply, reply.fields)
            if len(answers) == len(calls):
                self._run(steps, [answers[n] for n in range(len(calls))], done, refuse)

        if not calls:
            self._run(steps, [], done, refuse)
        for number, call in enumerate(calls):
            if (shard := call.shard or self._leaders.of(call.log)) is None:
                answered(number, NotReady("This node does not know the partition."))
            else:
                self._env.call(shard, call.request, partial(answered, number), wait_ms=CALL_MS)

    # ---- on every replica

    def _answer_leader(self, exchange: Exchange, request: AskErased) -> None:
        partition = self._env.replica(request.log)
        is_meant = request.incarnation == self._env.context.me.incarnation
        if not (is_meant and partition.integrity.is_usable):
            raise NotLeader("This node has no intact replica of the partition.")
        exchange.reply(Erased(self._is_erased(partition, RecordOffset(request.before))))

    def _is_erased(self, partition: Partition, before: RecordOffset) -> bool:
        log_id = partition.log_id
        settings = self._env.settings_of(log_id)
        is_free = partition.log.begin.offset >= before
        if not is_free and settings.compacts and settings.kind != FEED_KIND:
            is_free = self._compaction.wanted(partition, before) >= before
        if not is_free or partition.log.has_dropped_files:
            return False
        checkpoints = self._env.store.checkpoints
        if self._wipes.get(log_id, (-1,))[0] < before:
            self._wipes[log_id] = before, checkpoints.wipe_journal()
        return checkpoints.wipes >= self._wipes[log_id][1]


def _behind(
    partition: Partition, readers: Sequence[LogReader], before: int, copied_to: int
) -> list[Awaited]:
    """Return the readers that still need erased records, or whose copies still have their values.
    Raises `Corruption`."""
    start = partition.log_start_offset
    # Markers of transactions at the end are nothing to read.
    read_to, copied_to = (
        partition.applier.timeline.find_removed_end(partition.log, partition.state, offset)
        for offset in (before, min(copied_to, partition.high_watermark))
    )
    return [
        Awaited(reader.kind, reader.name)
        for reader in readers
        if max(reader.offset, start) < (read_to if reader.kind in _WITHOUT_COPIES else copied_to)
    ]


def _stages(topics: Sequence[TopicInfo], readers: Sequence[LogReader]) -> list[list[TopicInfo]]:
    """Return the topics of some processors, in the order in which they are erased."""
    prefixes = tuple(f"{reader.name}." for reader in readers)
    sinks = {topic for reader in readers for topic in reader.writes or ()}
    own = [topic for topic in topics if topic.role is PROCESSOR and topic.name.startswith(prefixes)]
    in_transit = [topic for topic in own if topic.name.endswith(REPARTITION_SUFFIX)]
    written = [*own, *(topic for topic in topics if topic.name in sinks)]
    last = [topic for topic in written if topic.settings.compacts]
    last += [topic for topic in own if topic.name.endswith(".questions")]
    # An old value may pass through all repartition topics, in an order that is not known here.
    return [*[in_transit] * len(in_transit), last]
