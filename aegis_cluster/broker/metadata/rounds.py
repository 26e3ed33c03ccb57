"""The controller's request to the leader of each partition of a topic."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import AegisError
from aegis_cluster.wire.messages.base import Results, read, read_result
from aegis_cluster.wire.messages.peers import Fenced, FencePartitions

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.transport import PeerKey
    from aegis_cluster.broker.transactions.leaders import LeaderCache
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.peers import KeySample
    from aegis_cluster.wire.protocol import Reply

CALL_MS: Final = 1_000


@dataclass(slots=True, eq=False)
class Round:
    """One `FencePartitions` for each partition, repeated until all have answered.

    attempt, samples_keys, needs_space: as in that request.
    """

    topic: TopicInfo
    deadline_ms: int
    attempt: int = 0
    samples_keys: bool = False
    needs_space: bool = True
    answers: dict[LogId, Fenced] = field(default_factory=dict)
    asked: set[LogId] = field(default_factory=set)
    problem: AegisError | None = None
    is_over: bool = False

    def ask(self, env: Environment, leaders: LeaderCache, complete: Callable[[], None]) -> None:
        """Ask the partitions that have no request under way.

        complete: is called at the last answer, unless the round is over.
        """

        def answered(logs: list[LogId], reply: Reply | AegisError) -> None:
            for slot, log_id in enumerate(logs):
                try:
                    self.answers[log_id] = _result_in(reply, slot)
                except AegisError as error:
                    self.asked.discard(log_id)
                    self.problem = error
                    leaders.failed(log_id, error)
            if not self.is_over and self.is_complete:
                complete()

        by_shard: defaultdict[PeerKey, list[LogId]] = defaultdict(list)
        for _, log_id, _ in self.topic.partitions:
            if log_id not in self.asked and (key := leaders.of(log_id)) is not None:
                self.asked.add(log_id)
                by_shard[key].append(log_id)
        for key, logs in by_shard.items():
            request = FencePartitions(self.attempt, logs, self.samples_keys, self.needs_space)
            env.call(key, request.without_defaults(), partial(answered, logs), wait_ms=CALL_MS)

    @property
    def is_complete(self) -> bool:
        return len(self.answers) == len(self.topic.partitions)

    @property
    def samples(self) -> list[KeySample]:
        return [answer.sample for answer in self.answers.values() if answer.sample]

    def silence(self) -> str:
        """Return a clause about a partition that has not answered."""
        number = next(p.partition for p in self.topic.partitions if p.log_id not in self.answers)
        name = f"{self.topic.name}/{number}"
        why = f"`aegis explain partition {name}` says why. {self.problem or ''}"
        return f"{name} takes no writes; {why}".rstrip()


def _result_in(reply: Reply | AegisError, slot: int) -> Fenced:
    if isinstance(reply, AegisError):
        raise reply
    results = read(Results, reply.fields).results
    return read_result(Fenced, results[slot] if slot < len(results) else None)
