"""Finds one consumer by its name, to explain its state or to remove it from the monitoring."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.cdc import control_topic
from aegis_cluster.client.connection.coordinators import ask_coordinator
from aegis_cluster.errors import AegisError, Misuse, Unavailable
from aegis_cluster.monitoring import causes
from aegis_cluster.monitoring.consumer_collector import collector_of
from aegis_cluster.monitoring.explain import gather
from aegis_cluster.monitoring.explain.findings import join_names
from aegis_cluster.monitoring.model import kind_of, name_of
from aegis_cluster.monitoring.states import summary_of
from aegis_cluster.wire.messages.reports import GROUP_BASED_KINDS, ConsumerIdentity, ForgetReports

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.monitoring.consumer_collector import ConsumerCollector, ConsumerList
    from aegis_cluster.monitoring.explain.findings import Explanation
    from aegis_cluster.monitoring.model import ConsumerSummary, ObservedConsumer

STUCK_S_MIN = 5.0
"""`explain` is asked when something seems wrong, so it calls a consumer stuck sooner than the
monitoring does.
"""
_SAME: Final = {"view": "processor", "subscription": "queue"}


def find_consumer(found: ConsumerList, name: str, kind: str | None = None) -> ObservedConsumer:
    """Find a consumer by its whole name, or by a part that only one has: `balances` for
    `events/balances@views.sqlite`. Raises `Misuse` and `Unavailable`."""
    wanted = _SAME.get(kind or "", kind)
    candidates = [
        observed for observed in found.observed if wanted in (None, observed.consumer_id.kind)
    ]
    matches = [observed for observed in candidates if name_of(observed.consumer_id) == name]
    matches = matches or [
        observed for observed in candidates if name in _parts(name_of(observed.consumer_id))
    ]
    if len(matches) == 1:
        return matches[0]
    if matches:
        raise Misuse(f"Several consumers have this name: {_labels(matches)}. Name one in full.")
    if found.unknown:
        raise Unavailable(f"{name!r} is not among the consumers. {found.unknown}")
    there = f"There are: {_labels(candidates)}." if candidates else "None is known."
    raise Misuse(f"There is no {kind or 'consumer'} {name!r} that this user may see. {there}")


def _parts(name: str) -> set[str]:
    short_name, _, target = name.partition("@")
    topic, _, short = short_name.partition("/")
    return {short_name, topic, short, target, name.partition("/")[2]} - {""}


def _labels(observed: Sequence[ObservedConsumer]) -> str:
    return join_names(
        (f"{kind_of(consumer)} {name_of(consumer.consumer_id)}" for consumer in observed), 10
    )


async def explain(
    engine: StreamingEngine, name: str, kind: str | None, watch_s: float
) -> dict[str, Any]:
    """Explain a consumer of any kind.

    watch_s: the time between two observations, if it has a lag.
    """
    async with collector_of(engine.session) as collector:
        found = await _related_consumers(collector, name, kind)
        first = summary_of(find_consumer(found, name, kind))
        if first.state == "running" and first.lag:
            await asyncio.sleep(watch_s)
            found = await _related_consumers(collector, name, kind)
    return explain_in(found, name, kind, max(STUCK_S_MIN, watch_s))


async def _related_consumers(
    collector: ConsumerCollector, name: str, kind: str | None
) -> ConsumerList:
    """Find the consumers that bear on this one, or all if the error has to name them."""
    found = await collector.take(partial(_may_mean, name))
    try:
        find_consumer(found, name, kind)
    except Unavailable:
        pass
    except Misuse:
        return await collector.take()
    return found


def _may_mean(name: str, group: str) -> bool:
    return name == group or name in _parts(group)


def explain_in(
    found: ConsumerList, name: str, kind: str | None, stuck_s: float | None = None
) -> dict[str, Any]:
    consumer = summary_of(find_consumer(found, name, kind), stuck_s)
    explained = causes.explain_consumer(consumer, list(map(summary_of, found.observed)))
    return explained.as_json() | {"consumer": msgspec.to_builtins(consumer)}


async def take(engine: StreamingEngine, name: str | None = None) -> ConsumerList:
    """Find all consumers.

    name: leave out the unused groups that have another one.
    """
    async with collector_of(engine.session) as collector:
        return await collector.take(None if name is None else partial(_may_mean, name))


async def with_monitoring_state(
    explaining: Awaitable[Explanation], taking: Coroutine[Any, Any, ConsumerList]
) -> dict[str, Any]:
    """Add what the monitoring knows to the explanation of a group, a subscription or a topic. That
    stands by itself if collecting the consumers fails, or is late."""
    observed: list[ObservedConsumer] = []
    async with background_tasks(taking) as (collector,):
        explained = await explaining
        with suppress(AegisError, TimeoutError):
            observed = (await asyncio.wait_for(collector, gather.ANSWER_S)).observed
    found = {consumer.consumer_id: summary_of(consumer) for consumer in observed}
    name = explained.name
    if explained.kind == "topic":
        return _with_readers(explained, found).as_json()
    if explained.kind == "group":
        matching = (
            summary
            for of, summary in found.items()
            if of.kind in GROUP_BASED_KINDS and of.name == name
        )
    else:
        matching = (
            summary
            for of, summary in found.items()
            if of.kind == "queue" and name in (summary.name, of.name)
        )
    return _with_state(explained, next(matching, None), list(found.values()))


def _with_readers(
    explained: Explanation, found: Mapping[ConsumerIdentity, ConsumerSummary]
) -> Explanation:
    """Add the readers that are no plain group or queue, each in the place of its group."""
    topic = explained.name
    matching = {
        of: summary
        for of, summary in found.items()
        if topic in summary.reads and summary.kind not in ("group", "queue")
    }
    groups = {(consumer_id.name,) for consumer_id in matching}
    kept = [
        finding
        for finding in explained.findings
        if not (matching and finding.code == "no_readers")
        and not (finding.what.startswith("Group ") and finding.who in groups)
    ]
    added = (causes.reader_of(topic, consumer) for consumer in matching.values())
    return replace(explained, findings=(*kept, *added))


def _with_state(
    explained: Explanation, consumer: ConsumerSummary | None, others: Sequence[ConsumerSummary]
) -> dict[str, Any]:
    if consumer is not None and consumer.state != "unknown":
        state = [causes.summary(consumer)] if consumer.lag or consumer.needs_attention else []
        # Parked messages have used up their attempts, and wait for an operator.
        if all(finding.code != "parked" for finding in explained.findings):
            state += causes.given_up(consumer)
        findings = (*explained.findings, *state, *causes.remarks(consumer, others))
        explained = replace(explained, findings=findings)
    return explained.as_json() | {"consumer": msgspec.to_builtins(consumer)}


async def forget(engine: StreamingEngine, name: str, kind: str | None) -> ConsumerSummary:
    """Remove a retired consumer from the monitoring. Raises `Misuse` if it runs, or if it would
    stay because the cluster has its offsets."""
    async with collector_of(engine.session) as collector:
        observed = find_consumer(await _related_consumers(collector, name, kind), name, kind)
    consumer = summary_of(observed)
    consumer_id = observed.consumer_id
    if consumer.processes:
        raise Misuse(f"A process still runs the {consumer.label}. Stop it first.")
    if observed.unknown:
        raise Unavailable(f"The state of the {consumer.label} is unknown. {observed.unknown}")
    if observed.is_stored:
        raise Misuse(
            f"The cluster stores the position of the {consumer.label}. To delete that too, run"
            f" `{causes.forget_command(consumer)}`."
        )
    await ask_coordinator(engine.cluster, ForgetReports(consumer_id), engine.deadline(None))
    if consumer_id.kind == "connector":
        feed = consumer_id.topic
        if await control_topic.newest(engine, control_topic.STATUS, feed):
            await control_topic.store(engine, control_topic.STATUS, feed, None)
    return consumer
