"""Asks the monitoring what still runs a feature, or depends on its topics."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.basics.concurrency.backoff import RetryDelays
from aegis_cluster.client.connection.coordinators import ask_coordinator
from aegis_cluster.client.connection.retries import RESTART_BACKOFF
from aegis_cluster.errors import Unavailable
from aegis_cluster.monitoring import lookup
from aegis_cluster.monitoring.causes import forget_command
from aegis_cluster.monitoring.states import summary_of
from aegis_cluster.removal.plan import Artifact, Removal
from aegis_cluster.stream.topology import Topology
from aegis_cluster.wire.messages.reports import ForgetReports

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.monitoring.model import ConsumerSummary, ObservedConsumer
    from aegis_cluster.wire.messages.reports import ConsumerIdentity


class KnownConsumer(NamedTuple):
    """One consumer of the monitoring."""

    consumer_id: ConsumerIdentity
    summary: ConsumerSummary
    has_position: bool
    has_report: bool
    is_running: bool


class ConsumerIndex:
    """All consumers at one moment, and those among them that a removal has taken over."""

    def __init__(self, engine: StreamingEngine, known: list[KnownConsumer]) -> None:
        self._engine = engine
        self._known = known
        self._claimed: set[ConsumerIdentity] = set()

    @classmethod
    async def of(cls, engine: StreamingEngine) -> ConsumerIndex:
        """List the consumers of a cluster. Raises `Unavailable` if some may be missing."""
        await engine.list_topics()
        deadline = engine.deadline(None)
        pauses = RetryDelays(RESTART_BACKOFF)
        while (found := await lookup.take(engine)).unknown:
            if engine.cluster.now() >= deadline:
                raise Unavailable(f"Nothing was changed. {found.unknown}")
            await pauses.wait()
        return cls(engine, [_known(engine, row) for row in found.observed])

    def where(self, matches: Callable[[KnownConsumer], bool]) -> list[KnownConsumer]:
        return [consumer for consumer in self._known if matches(consumer)]

    def claim(self, removal: Removal, consumers: Iterable[KnownConsumer]) -> None:
        """Make consumers a part of a removal: it refuses while they run, and deletes their
        reports."""
        for consumer_id, summary, _, has_report, is_running in consumers:
            if consumer_id in self._claimed:
                continue
            self._claimed.add(consumer_id)
            if is_running:
                where = f" in {summary.client}" if summary.client else ""
                removal.obstacles.append(f"The {summary.label} is running{where}. Stop it first.")
            if has_report:
                report = Artifact("report of the", summary.label)
                removal.add([report], partial(self._forget, consumer_id))

    def refuse_readers(self, removal: Removal, topics: Collection[str]) -> None:
        """Add an obstacle for each other consumer of these topics. Call it after each `claim`."""
        for consumer_id, summary, has_position, _, is_running in self._known:
            read = sorted({*topics}.intersection(summary.reads))
            if read and consumer_id not in self._claimed and (has_position or is_running):
                removal.obstacles.append(
                    f"The {summary.label} reads {read[0]}. Remove it first:"
                    f" `{_removing(consumer_id, summary)}`."
                )

    async def _forget(self, consumer_id: ConsumerIdentity) -> None:
        engine = self._engine
        await ask_coordinator(engine.cluster, ForgetReports(consumer_id), engine.deadline(None))


def _known(engine: StreamingEngine, row: ObservedConsumer) -> KnownConsumer:
    summary = summary_of(row)
    is_running = summary.processes > 0
    if (
        row.consumer_id.kind == "schedule"
    ):  # without a report, one counts as running until it is late
        is_running &= row.reported is not None
    has_position = _has_position(engine, row)
    return KnownConsumer(
        row.consumer_id, summary, has_position, row.reported is not None, is_running
    )


def _has_position(engine: StreamingEngine, row: ObservedConsumer) -> bool:
    """A start that was rejected leaves only a report."""
    if row.consumer_id.kind == "processor":
        topic = Topology(row.consumer_id.name, ()).topology_topic
        return row.is_stored or topic in engine.cluster.metadata.topics
    report = row.reported and row.reported.report
    return row.is_stored or bool(report and report.offsets is not None)


def _removing(consumer_id: ConsumerIdentity, summary: ConsumerSummary) -> str:
    if consumer_id.kind == "processor":
        return shlex.join(["aegis", "stream", "remove", consumer_id.name])
    if consumer_id.kind == "mirror" and summary.sinks:
        words = ["remove-mirror", summary.sinks[0], "--feed", consumer_id.topic]
        return shlex.join(["aegis", "cdc", *words])
    return forget_command(summary)
