"""Finds one consumer by its name, to explain or to forget it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import msgspec

from aegis_cluster.cdc import control_topic
from aegis_cluster.client.connection.coordinators import ask_coordinator
from aegis_cluster.errors import AegisError, Misuse, Unavailable, UnsupportedVersion
from aegis_cluster.explain import gather
from aegis_cluster.explain.findings import listed
from aegis_cluster.monitoring import causes
from aegis_cluster.monitoring.census import census_of
from aegis_cluster.monitoring.model import kind_of, name_of
from aegis_cluster.monitoring.states import judged
from aegis_cluster.wire.messages.reports import ForgetReports, Subject

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.explain.findings import Explanation
    from aegis_cluster.monitoring.census import Found
    from aegis_cluster.monitoring.model import Consumer, Facts

STUCK_S_MIN = 5.0
"""`explain` is asked when something seems wrong, so it is less patient than the monitoring."""
_SAME: Final = {"view": "processor", "subscription": "queue"}


def named(found: Found, name: str, kind: str | None = None) -> Facts:
    """Find a consumer by its whole name, or by a part that only one has: `balances` for
    `events/balances@views.sqlite`. Raises `Misuse` and `Unavailable`."""
    wanted = _SAME.get(kind or "", kind)
    candidates = [facts for facts in found.facts if wanted in (None, facts.subject.kind)]
    matches = [facts for facts in candidates if name_of(facts.subject) == name]
    matches = matches or [facts for facts in candidates if name in _parts(name_of(facts.subject))]
    if len(matches) == 1:
        return matches[0]
    if matches:
        raise Misuse(f"Several consumers have this name: {_labels(matches)}. Name one in full.")
    if found.unknown:
        raise Unavailable(f"{name!r} is not among the consumers. {found.unknown}")
    there = f"There are: {_labels(candidates)}." if candidates else "None is known."
    raise Misuse(f"There is no {kind or 'consumer'} {name!r} that this user may see. {there}")


def _parts(name: str) -> set[str]:
    own, _, target = name.partition("@")
    topic, _, short = own.partition("/")
    return {own, topic, short, target, name.partition("/")[2]} - {""}


def _labels(facts: Sequence[Facts]) -> str:
    return listed((f"{kind_of(it)} {name_of(it.subject)}" for it in facts), 10)


async def explain(
    engine: StreamingEngine, name: str, kind: str | None, watch_s: float
) -> dict[str, Any]:
    """Explain a consumer of any kind. watch_s: the time between two looks, if it has a lag."""
    async with census_of(engine.session) as census:
        found = await census.take()
        first = judged(named(found, name, kind))
        if first.state == "running" and first.lag:
            await asyncio.sleep(watch_s)
            found = await census.take()
    consumer = judged(named(found, name, kind), max(STUCK_S_MIN, watch_s))
    explained = causes.explain_consumer(consumer, list(map(judged, found.facts)))
    return explained.as_json() | {"consumer": msgspec.to_builtins(consumer)}


async def explain_group(
    engine: StreamingEngine, look: gather.Look, name: str, watch_s: float
) -> dict[str, Any]:
    """`gather.group`, with what the monitoring knows."""
    explained = await gather.group(engine, look, name, watch_s)
    found = await _all(engine)
    own = (it for facts, it in found if facts.subject.anchor == name == facts.subject.name)
    return _completed(explained, next(own, None), [it for _, it in found])


async def explain_queue(
    engine: StreamingEngine, look: gather.Look, name: str, watch_s: float
) -> dict[str, Any]:
    """`gather.subscription`, with what the monitoring knows."""
    explained = await gather.subscription(engine, look, name, watch_s)
    found = await _all(engine)
    own = (
        it for facts, it in found if it.kind == "queue" and name in (it.name, facts.subject.name)
    )
    return _completed(explained, next(own, None), [it for _, it in found])


async def explain_topic(engine: StreamingEngine, look: gather.Look, name: str) -> dict[str, Any]:
    """`gather.topic`, with the readers that are no plain group or queue."""
    explained, found = await gather.topic(engine, look, name), await _all(engine)
    own = {
        f.subject: it for f, it in found if name in it.reads and it.kind not in ("group", "queue")
    }
    groups = {(subject.name,) for subject in own}
    kept = [
        it
        for it in explained.findings
        if not (own and it.code == "no_readers")
        and not (it.what.startswith("Group ") and it.who in groups)
    ]
    added = (causes.reader_of(name, consumer) for consumer in own.values())
    return replace(explained, findings=(*kept, *added)).as_json()


async def _all(engine: StreamingEngine) -> list[tuple[Facts, Consumer]]:
    with suppress(AegisError):  # the explanation says why the cluster does not answer
        async with census_of(engine.session) as census:
            return [(facts, judged(facts)) for facts in (await census.take()).facts]
    return []


def _completed(
    explained: Explanation, consumer: Consumer | None, others: Sequence[Consumer]
) -> dict[str, Any]:
    if consumer is not None and consumer.state != "unknown":
        state = [causes.summary(consumer)] if consumer.lag or consumer.needs_attention else []
        findings = (*explained.findings, *state, *causes.remarks(consumer, others))
        explained = replace(explained, findings=findings)
    return explained.as_json() | {"consumer": msgspec.to_builtins(consumer)}


async def forget(engine: StreamingEngine, name: str, kind: str | None) -> Consumer:
    """Remove a retired consumer from the monitoring. Raises `Misuse` if it runs, or if it would
    stay because the cluster has its offsets."""
    async with census_of(engine.session) as census:
        facts = named(await census.take(), name, kind)
    consumer, subject = judged(facts), facts.subject
    if consumer.processes:
        raise Misuse(f"A process still runs the {consumer.label}. Stop it first.")
    if facts.unknown:
        raise Unavailable(f"The state of the {consumer.label} is unknown. {facts.unknown}")
    if facts.is_stored:
        raise Misuse(
            f"The cluster stores the position of the {consumer.label}. To delete that too, run"
            f" `{causes.retiring(consumer)}`."
        )
    with suppress(UnsupportedVersion):  # a node of release 0.4 has no reports
        await ask_coordinator(engine.cluster, ForgetReports(subject), engine.deadline(None))
    if subject.kind == "connector":
        feed = subject.topic
        if await control_topic.newest(engine, control_topic.STATUS, feed):
            await control_topic.store(engine, control_topic.STATUS, feed, None)
    return consumer


async def forget_schedule(engine: StreamingEngine, topic: str, name: str) -> None:
    """Remove the reports of a deleted schedule, which users who cannot read its store would see."""
    with suppress(AegisError):
        request = ForgetReports(Subject("schedule", topic, name))
        await ask_coordinator(engine.cluster, request, engine.deadline(gather.ANSWER_S))
