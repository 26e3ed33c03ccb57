"""Lets a leader record ("settle") how far all replicas of a partition are compacted.

The idea: after a pass of its own, the leader asks every member how far it has compacted. The
request makes a pass due there. The least of all answers goes into the log (`replica/settled.py`).
From that moment, the tombstones below it hide nothing on any replica, and their retention time
begins. When it is over, by the log's clock, another frame says so, and each replica removes them.

The rule it protects: a reader that began at the start of the log gets the tombstone of every value
that it has seen, if it ends within the tombstones' time, whichever replicas it has read from.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.maintenance.compaction import AGAIN_MS
from aegis_cluster.broker.maintenance.compaction_state import has_old_terms
from aegis_cluster.errors import AegisError, NotLeader
from aegis_cluster.ids import LogIndex, RecordOffset
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.messages.peers import AskCompacted, Compacted

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.maintenance.compaction import Compaction
    from aegis_cluster.broker.maintenance.compaction_state import LastPass
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.replica.settled import CleanPoint
    from aegis_cluster.ids import LogId, Member, Term
    from aegis_cluster.wire.protocol import Reply

POLL_TIMEOUT_MS: Final = 2_000


@dataclass(slots=True)
class _Poll:
    """One request to all members."""

    partition: Partition
    term: Term
    changed_at: LogIndex
    """The index of the membership that was asked."""
    answers: dict[Member, Compacted | None] = field(default_factory=dict)


class CompactionAgreement:
    """Asks and decides for the partitions that this shard leads, and answers for the others."""

    def __init__(self, env: Environment, compaction: Compaction) -> None:
        self._env = env
        self._compaction = compaction
        self._busy: set[LogId] = set()
        """Partitions with an open request or an uncommitted frame."""
        self._asked_ms: dict[LogId, tuple[int, int]] = {}
        """When the members were first and last asked for what is not settled yet."""
        env.registry.register(
            peer_handlers={AskCompacted: self.handle},
            jobs=[(compaction.every_ms, self.tick)],
            overdue=self.catch_up,
        )

    def catch_up(self) -> bool:
        """Settle the overdue passes made at shutdown, or the next run would repeat them. Returns
        whether a request or a frame is under way."""
        if self._compaction.had_overdue:
            self.tick()
        return self._compaction.had_overdue and bool(self._busy)

    def tick(self) -> None:
        led = {
            partition.log_id: (partition, local_pass)
            for partition, local_pass in self._compaction.passed()
            if partition.is_ready_leader
        }
        self._asked_ms = {
            log_id: times for log_id, times in self._asked_ms.items() if log_id in led
        }
        for log_id, (partition, last_pass) in led.items():
            if log_id in self._busy:
                continue
            settled = partition.settled
            if (timed := self._timed(partition, settled, last_pass)) != settled:
                self._write(partition, timed)
            elif last_pass.clean_to <= settled.clean_to and not has_old_terms(partition):
                self._asked_ms.pop(log_id, None)
            elif self._may_ask(partition):
                self._ask(partition, last_pass)

    def _timed(self, partition: Partition, settled: CleanPoint, local_pass: LastPass) -> CleanPoint:
        topic = self._env.topic_of(partition.log_id)
        if topic is None:
            return settled
        kept_ms = topic.settings.tombstone_retention_ms
        return settled.with_tombstone_times(local_pass.last_tombstone, partition.time, kept_ms)

    def _may_ask(self, partition: Partition) -> bool:
        """Whether all members can answer. The longer they lag, the less often they are asked."""
        if not all(member.takes_entries for member in partition.replica.progress.values()):
            self._asked_ms.pop(partition.log_id, None)
            return False
        now_ms = self._env.now_ms
        first_ms, last_ms = self._asked_ms.get(partition.log_id, (now_ms, now_ms))
        if now_ms - last_ms < min((last_ms - first_ms) // 4, AGAIN_MS):
            return False
        self._asked_ms[partition.log_id] = (first_ms, now_ms)
        return True

    def _ask(self, partition: Partition, local_pass: LastPass) -> None:
        env = self._env
        replica = partition.replica
        self._busy.add(partition.log_id)
        poll = _Poll(partition, replica.term, replica.membership_index)
        members = replica.membership.members
        for member in members:
            request = AskCompacted(partition.log_id, member.incarnation, local_pass.clean_to)
            answered = partial(self._answered, poll, member, len(members))
            env.call(
                env.shard_of(member.node, partition.log_id),
                request,
                answered,
                wait_ms=POLL_TIMEOUT_MS,
            )

    def handle(self, exchange: Exchange, request: AskCompacted) -> None:
        """Say how far the local replica is, and let it compact as far as its leader."""
        partition = self._env.replica(request.log)
        is_meant = request.incarnation == self._env.context.me.incarnation
        if (
            not (is_meant and partition.integrity.is_usable)
            or partition.integrity.damage is not None
        ):
            raise NotLeader("This node has no intact replica of the partition.")
        clean_to = self._compaction.wanted(partition, RecordOffset(request.clean_to))
        exchange.reply(
            Compacted(held=min(partition.applied, partition.log.durable_index), clean_to=clean_to)
        )

    def _answered(self, poll: _Poll, member: Member, count: int, reply: Reply | AegisError) -> None:
        try:
            answer = None if isinstance(reply, AegisError) else read(Compacted, reply.fields)
        except AegisError:
            answer = None
        poll.answers[member] = answer
        if len(poll.answers) == count:
            self._busy.discard(poll.partition.log_id)
            self._decide(poll)

    def _decide(self, poll: _Poll) -> None:
        partition = poll.partition
        replica = poll.partition.replica
        answers = [answer for answer in poll.answers.values() if answer is not None]
        is_current = (replica.term, replica.membership_index) == (poll.term, poll.changed_at)
        if len(answers) < len(poll.answers) or not (is_current and partition.is_ready_leader):
            return
        old = partition.settled
        new = old._replace(
            # The last index that every member has applied and synced.
            held=LogIndex(min(answer.held for answer in answers)),
            clean_to=RecordOffset(min(answer.clean_to for answer in answers)),
            nodes=tuple(sorted({member.node for member in poll.answers})),
        )
        if new.held < max(old.held, replica.log.first_index) or new.clean_to < old.clean_to:
            return
        ends_term = replica.log.term_at(new.held) > replica.log.term_at(replica.log.first_index)
        if new.clean_to > old.clean_to or ends_term:
            self._asked_ms.pop(partition.log_id, None)
            local_pass = self._compaction.last_pass(partition)
            self._write(
                partition, new if local_pass is None else self._timed(partition, new, local_pass)
            )

    def _write(self, partition: Partition, settled: CleanPoint) -> None:
        try:
            index = partition.append_state_entry(settled.encode())
        except AegisError:
            return  # the next check tries again
        done = partial(self._busy.discard, partition.log_id)
        self._busy.add(partition.log_id)
        partition.on_commit(index, done, lambda _: done())
