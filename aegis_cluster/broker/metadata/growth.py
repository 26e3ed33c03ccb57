"""The controller's attempts to grow topics.

An attempt first asks whether each old partition can take a write, so that a missing one stops
nobody's writes. Then it begins in the metadata, fences the partitions, and adds the new ones
together with the boundary. A new controller continues the attempts that it finds.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.records.fencing import fence_partitions
from aegis_cluster.broker.transactions.leaders import LeaderCache
from aegis_cluster.cluster import growth
from aegis_cluster.errors import AegisError, NotLeader, NotReady
from aegis_cluster.ids import METADATA_LOG
from aegis_cluster.wire.messages.base import Results, read, read_result
from aegis_cluster.wire.messages.peers import Fenced, FencePartitions

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.controller import Controller, Decide
    from aegis_cluster.broker.network.transport import PeerKey
    from aegis_cluster.cluster.metadata import Command
    from aegis_cluster.ids import LogId, LogIndex
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.protocol import Reply

    Done = Callable[[AegisError | None], None]

ROUND_MS: Final = 3_000
"""The time for all partitions to answer. It covers an election, and bounds the pause of writes."""
CALL_MS: Final = 1_000

log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class _Round:
    """One request to each partition of a topic, repeated until all have answered.

    topic: it is only probed if its growth has no target.
    """

    topic: TopicInfo
    target: int
    deadline_ms: int
    waiters: list[Done]
    answers: dict[LogId, Fenced] = field(default_factory=dict)
    asked: set[LogId] = field(default_factory=set)
    problem: AegisError | None = None
    is_over: bool = False


class GrowthAttempts:
    """Grows topics while this shard is the controller."""

    def __init__(self, env: Environment, controller: Controller) -> None:
        self._env = env
        self._controller = controller
        self._leaders = LeaderCache(env)
        self._rounds: dict[str, _Round] = {}
        self._term = 0
        """The term in which this shard is the controller; 0 if it is not."""
        env.registry.register(
            peer_handlers={FencePartitions: partial(fence_partitions, env)}, follow=self.tick
        )

    def grow(self, name: str, target: int, done: Done) -> None:
        """Grow a topic. If an attempt is under way, `done` is called when that one ends."""
        self._follow_role()
        topic = self._env.metadata.topics.get(name)
        if name in self._rounds:
            self._rounds[name].waiters.append(done)
        elif topic is None or len(topic.partitions) >= target:
            done(None)
        else:
            self._start(topic, target, [done])

    def tick(self) -> None:
        self._follow_role()
        for current in list(self._rounds.values()):
            if current.is_over:
                continue
            if self._env.now_ms < current.deadline_ms:
                self._ask(current)
            else:
                self._give_up(current, _silence_error(current))

    def _follow_role(self) -> None:
        metadata_log = self._env.partitions.get(METADATA_LOG)
        term = metadata_log.replica.term if metadata_log and metadata_log.is_ready_leader else 0
        if term == self._term:
            return
        self._term = term
        for current in list(self._rounds.values()):
            self._end(current, NotLeader("This shard is no longer the controller.", leader=None))
        for topic in list(self._env.metadata.topics.values()) if term else ():
            if topic.growth.target:
                self._start(topic, topic.growth.target, [])

    def _start(self, topic: TopicInfo, target: int, waiters: list[Done]) -> None:
        current = _Round(topic, target, self._env.now_ms + ROUND_MS, waiters)
        self._rounds[topic.name] = current
        self._ask(current)

    def _ask(self, current: _Round) -> None:
        by_shard: defaultdict[PeerKey, list[LogId]] = defaultdict(list)
        for _, log_id, _ in current.topic.partitions:
            if log_id not in current.asked and (key := self._leaders.of(log_id)) is not None:
                current.asked.add(log_id)
                by_shard[key].append(log_id)
        attempts, target, _ = current.topic.growth
        for key, logs in by_shard.items():
            request = FencePartitions(attempt=attempts if target else 0, logs=logs)
            self._env.call(key, request, partial(self._answered, current, logs), wait_ms=CALL_MS)

    def _answered(self, current: _Round, logs: list[LogId], reply: Reply | AegisError) -> None:
        for slot, log_id in enumerate(logs):
            try:
                current.answers[log_id] = _result_in(reply, slot)
            except AegisError as error:
                current.asked.discard(log_id)
                current.problem = error
                self._leaders.failed(log_id, error)
        if not current.is_over and len(current.answers) == len(current.topic.partitions):
            self._decide(current)

    def _decide(self, current: _Round) -> None:
        topic = current.topic
        answers = [current.answers[partition.log_id] for partition in topic.partitions]
        starts = [answer.log_start for answer in answers]
        if topic.growth.target:
            boundary = tuple(answer.end for answer in answers)
            down = self._env.unreachable_or_full_nodes()
            self._submit(
                current,
                lambda table: growth.finish(table, topic, boundary, starts, down),
                partial(self._finished, current),
            )
        else:
            self._submit(
                current,
                lambda table: growth.begin(table, topic, current.target, starts),
                partial(self._begun, current),
            )

    def _begun(self, current: _Round, error: AegisError | None) -> None:
        topic = self._env.metadata.topics.get(current.topic.name)
        if error is not None or topic is None:
            self._end(current, error)
        else:
            self._start(topic, current.target, current.waiters)

    def _finished(self, current: _Round, error: AegisError | None) -> None:
        if error is not None:
            self._give_up(current, error)
        else:
            log.info("%s has grown to %d partitions.", current.topic.name, current.target)
            self._end(current, None)

    def _give_up(self, current: _Round, why: AegisError) -> None:
        if current.topic.growth.target:
            log.warning(
                "%s keeps its partitions, and takes writes again. %s", current.topic.name, why
            )
            cancel = partial(growth.cancel, seen=current.topic)
            self._submit(current, cancel, lambda _: self._end(current, why))
        else:
            self._end(current, why)

    def _submit(self, current: _Round, decide: Decide, then: Done) -> None:
        def answer(result: Command | AegisError | None, _: LogIndex) -> None:
            if self._rounds.get(current.topic.name) is current:
                then(result if isinstance(result, AegisError) else None)

        current.is_over = True
        self._controller.submit(decide, answer)

    def _end(self, current: _Round, error: AegisError | None) -> None:
        current.is_over = True
        del self._rounds[current.topic.name]
        for done in current.waiters:
            done(error)


def _result_in(reply: Reply | AegisError, slot: int) -> Fenced:
    if isinstance(reply, AegisError):
        raise reply
    results = read(Results, reply.fields).results
    return read_result(Fenced, results[slot] if slot < len(results) else None)


def _silence_error(current: _Round) -> NotReady:
    topic = current.topic
    number = next(p.partition for p in topic.partitions if p.log_id not in current.answers)
    name = f"{topic.name}/{number}"
    return NotReady(
        f"Topic {topic.name!r} cannot grow while {name} takes no writes; `aegis explain partition"
        f" {name}` says why. {current.problem or ''}".rstrip(),
        topic=topic.name,
    )
