"""The controller's attempts to grow topics.

An attempt first asks whether each old partition can take a write, so that a missing one stops
nobody's writes. Then it begins in the metadata, fences the partitions, and adds the new ones
together with the boundary. A new controller continues the attempts that it finds.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.metadata.rounds import Round
from aegis_cluster.broker.records.fencing import fence_partitions
from aegis_cluster.broker.transactions.leaders import LeaderCache
from aegis_cluster.cluster import growth, partitioners
from aegis_cluster.errors import AegisError, NotLeader, NotReady
from aegis_cluster.ids import METADATA_LOG
from aegis_cluster.wire.messages.peers import FencePartitions

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.controller import Controller, Decide
    from aegis_cluster.cluster.metadata import Command
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.ids import LogIndex
    from aegis_cluster.wire.descriptions import TopicInfo

    Done = Callable[[AegisError | None], None]

ROUND_MS: Final = 3_000
"""The time for all partitions to answer. It covers an election, and bounds the pause of writes."""

log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False, kw_only=True)
class _Round(Round):
    """A round of an attempt. Its topic is only probed if its growth has no target."""

    target: int
    waiters: list[Done]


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
        attempt = topic.growth.attempts if topic.growth.target else 0
        samples = not attempt and partitioners.is_sought_before_growth(self._env.metadata, topic)
        deadline_ms = self._env.now_ms + ROUND_MS
        current = _Round(topic, deadline_ms, attempt, samples, target=target, waiters=waiters)
        self._rounds[topic.name] = current
        self._ask(current)

    def _ask(self, current: _Round) -> None:
        current.ask(self._env, self._leaders, partial(self._decide, current))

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

            def begin(table: MetadataTable) -> list[Command]:
                begun = growth.begin(table, topic, current.target, starts)
                found = partitioners.found_before_growth(
                    table, table.topics[topic.name], current.samples
                )
                return [*found, begun]

            self._submit(current, begin, partial(self._begun, current))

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


def _silence_error(current: _Round) -> NotReady:
    name = current.topic.name
    return NotReady(f"Topic {name!r} cannot grow while {current.silence()}", topic=name)
