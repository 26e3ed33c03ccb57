"""Members of a group come, go, pause and die, and commit what they have handled.

The rule it protects: every message is handled; a member begins where the last one has committed;
one that has lost a partition cannot commit there; and without faults, the group comes to rest.
"""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aiokafka import ConsumerRebalanceListener, errors

from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.testing.simulator.scheduler import MS, SECOND
from chaos.gateways.kafka.clients import EVERYTHING, REQUEST_MS, KafkaWorkload

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from aegis_cluster.engine import StreamingEngine

TOPIC: Final = "kafka-jobs"
GROUP: Final = "kafka-workers"
PARTITIONS: Final = 3
MEMBERS: Final = 3
SESSION_MS: Final = 1_000
REST_US: Final = 3 * SESSION_MS * MS // 2
"""For so long a healthy group has no rebalance: longer than a session."""
NEVER: Final = 1 << 62


@dataclass(slots=True, eq=False)
class Tenure:
    """A member's time in one generation. positions: of the partitions that it has read from."""

    joined_us: int
    assigned_us: int = NEVER
    ended_us: int = NEVER
    partitions: tuple[int, ...] = ()
    positions: dict[int, int] = field(default_factory=dict)


@dataclass(slots=True)
class Commit:
    """One partition of a commit. stored_us: when it was acknowledged."""

    tenure: Tenure
    partition: int
    offset: int
    asked_us: int
    stored_us: int = NEVER

    @property
    def over_us(self) -> int:
        """After this it has no effect; never, if a try of it was given up and may be under way."""
        return self.stored_us if self.stored_us - self.asked_us < REQUEST_MS * MS else NEVER


class Start(NamedTuple):
    """The offset at which a member began, which it has asked for between these times."""

    partition: int
    offset: int
    asked_us: int
    at_us: int


class Listener(ConsumerRebalanceListener):  # type: ignore[misc]
    """Notes the tenures of one process. aiokafka revokes before each join."""

    def __init__(self, tenures: list[Tenure], now_us: Callable[[], int]) -> None:
        self.tenure = Tenure(now_us())
        self._tenures = tenures
        self._now_us = now_us

    def on_partitions_revoked(self, _revoked: Iterable[Any]) -> None:
        self.tenure.ended_us = self._now_us()
        self.tenure = Tenure(self._now_us())

    def on_partitions_assigned(self, assigned: Iterable[Any]) -> None:
        self.tenure.assigned_us = self._now_us()
        self.tenure.partitions = tuple(sorted(source.partition for source in assigned))
        self._tenures.append(self.tenure)


class KafkaGroups(KafkaWorkload):
    """A sender, and the members of one group."""

    fault_kinds = ("pause", "pause", "close", "kill")
    longer_us = 4 * SECOND

    async def prepare(self, engine: StreamingEngine) -> None:
        await engine.create_topic(TOPIC, TopicConfig(partitions=PARTITIONS, retention="unlimited"))

    def begin(self) -> None:
        self._jobs = itertools.count()
        self._handled: set[tuple[int, int, bytes]] = set()
        self._tenures: list[Tenure] = []
        self._commits: list[Commit] = []
        self._starts: list[Start] = []
        self._listeners: dict[str, Listener] = {}
        self._are_static = self.rng.random() < 0.25
        self.keep("sender", self._send)
        for number in range(MEMBERS):
            self.keep_running(f"member-{number}", partial(self._work, f"member-{number}"))

    async def _send(self, engine: StreamingEngine) -> None:
        while not self.have_faults_ended:
            await engine.publish(TOPIC, b"%d" % next(self._jobs), timeout=3)
            await asyncio.sleep(self.rng.random() / 4)

    async def _work(self, name: str) -> None:
        listener = self._listeners[name] = Listener(self._tenures, lambda: self.now_us)
        async with self.consumer(
            group_id=GROUP,
            group_instance_id=name if self._are_static else None,
            session_timeout_ms=SESSION_MS,
            heartbeat_interval_ms=SESSION_MS // 4,
            rebalance_timeout_ms=2 * SESSION_MS,
        ) as consumer:
            consumer.subscribe([TOPIC], listener=listener)
            while True:
                fetched = await consumer.getmany(timeout_ms=1_000, max_records=5)
                tenure = listener.tenure
                for records in fetched.values():
                    for record in records:
                        self._handle(tenure, record)
                if fetched:
                    await asyncio.sleep(self.rng.random() / 5)
                    await self._commit(consumer, tenure, fetched)

    def _handle(self, tenure: Tenure, record: Any) -> None:
        expected = tenure.positions.get(record.partition)
        if expected is None:
            self._starts.append(
                Start(record.partition, record.offset, tenure.joined_us, self.now_us)
            )
        elif record.offset != expected:
            self.report_violation(
                f"a member got {record.partition}@{record.offset}, not @{expected}"
            )
        tenure.positions[record.partition] = record.offset + 1
        self._handled.add((record.partition, record.offset, record.value))

    async def _commit(self, consumer: Any, tenure: Tenure, partitions: Iterable[Any]) -> None:
        if tenure.ended_us != NEVER:
            return
        offsets = {source: tenure.positions[source.partition] for source in partitions}
        commits = [Commit(tenure, p.partition, at, self.now_us) for p, at in offsets.items()]
        self._commits += commits
        try:
            await consumer.commit(offsets)
        except errors.CommitFailedError:
            return  # an earlier try may have been stored
        for commit in commits:
            commit.stored_us = self.now_us

    # ---- the end

    async def finish(self, engine: StreamingEngine) -> None:
        await self.until(lambda: "sender" not in self.running_programs)
        jobs = await engine.history(TOPIC, EVERYTHING)
        stored = {(job.partition, job.offset, job.payload) for job in jobs}
        await self.until(lambda: self.problems or (stored <= self._handled and self._is_at_rest()))
        self.problems += [*self._wrong_starts(), *self._late_commits()]
        self.counts |= {"kafka_jobs": len(jobs), "kafka_tenures": len(self._tenures)}

    def _is_at_rest(self) -> bool:
        """Whether the members have had each partition once, for a while."""
        tenures = [listener.tenure for listener in self._listeners.values()]
        held = sorted(partition for tenure in tenures for partition in tenure.partitions)
        since_us = max(tenure.assigned_us for tenure in tenures)
        return held == list(range(PARTITIONS)) and self.now_us - since_us > REST_US

    def _wrong_starts(self) -> Iterator[str]:
        """A member begins at a commit that no other had replaced when it joined."""
        for start in self._starts:
            commits = [commit for commit in self._commits if commit.partition == start.partition]
            before = [commit.asked_us for commit in commits if commit.stored_us < start.asked_us]
            possible = {
                commit.offset
                for commit in commits
                if commit.asked_us < start.at_us and commit.over_us >= max(before, default=0)
            }
            if start.offset not in possible and (before or start.offset):
                yield f"a member has begun at {start}; the group was at one of {sorted(possible)}"

    def _late_commits(self) -> Iterator[str]:
        """No commit is acknowledged once a later generation has given its partition away."""
        for commit in self._commits:
            if commit.stored_us < commit.tenure.ended_us and any(
                commit.partition in later.partitions
                and commit.tenure.assigned_us < later.joined_us
                and later.assigned_us < commit.asked_us
                for later in self._tenures
            ):
                yield f"a member committed {commit.partition}@{commit.offset}, which another had"
