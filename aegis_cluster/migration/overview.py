"""The state and lag of each imported topic, and what blocks its cutover."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.message import now_ms
from aegis_cluster.client.read.offsets import list_offsets
from aegis_cluster.errors import AegisError
from aegis_cluster.migration.blockers import blockers_of, observe
from aegis_cluster.migration.options import ImportOptions
from aegis_cluster.migration.planning import plan_existing
from aegis_cluster.migration.status import StatusStore, TopicStatus, cutover_key
from aegis_cluster.migration.target import local_topics

if TYPE_CHECKING:
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.migration.source import ImportSource
    from aegis_cluster.wire.descriptions import TopicInfo

SILENT_MS: Final = 30_000
"""An import that has not reported for this time has stopped."""
OBSERVE_S: Final = 1.0
_VISIBLE_GROUPS: Final = ImportOptions(skip_checks=("groups",))
"""The import has checked its login, which may be another than this one."""


async def import_status(
    engine: StreamingEngine,
    options: ImportOptions,
    open_source: Callable[[str], ImportSource],
    given: ImportSource | None = None,
) -> list[dict[str, Any]]:
    """Describe the topics that are importing, or were cut over within a month.

    open_source: connects to a stored address, without a login. It replaces a stopped import.
    given: a source to ask about all topics.
    """
    local = await local_topics(engine.cluster)
    stored = await StatusStore(engine).read()
    selected = [info for name, info in sorted(local.items()) if options.selects(name)]
    importing = [info for info in selected if info.settings.is_importing]
    statuses = {info.name: stored.get(info.name, TopicStatus("", 0)) for info in importing}
    states = {name: _state_of(status) for name, status in statuses.items()}
    unwatched = defaultdict(list)
    for info in importing:
        status = statuses[info.name]
        if states[info.name] == "stopped" and status.source and not status.has_properties:
            unwatched[status.source].append(info)
    if given is not None:
        await _update(statuses, given, importing)
    else:
        for address, infos in unwatched.items():
            await _update(statuses, open_source(address), infos)
    rows = []
    for name in (info.name for info in selected):
        if name in statuses:
            rows.append(
                _row(name, states[name], statuses[name], await _lag(engine, name, statuses[name]))
            )
        elif done := stored.get(cutover_key(name)):
            rows.append(_row(name, "cut over", done, 0))
    return rows


def _state_of(status: TopicStatus) -> str:
    if status.error:
        return "failed"
    is_running = status.is_following and now_ms() - status.time_ms < SILENT_MS
    return "importing" if is_running else "stopped"


async def _update(
    statuses: dict[str, TopicStatus], source: ImportSource, infos: list[TopicInfo]
) -> None:
    try:
        topics = await source.topics()
        found = [topics[info.name] for info in infos if info.name in topics]
        partitions = [partition for topic in found for partition in topic.all_partitions]
        before = await observe(source, partitions, _VISIBLE_GROUPS)
        await asyncio.sleep(OBSERVE_S)
        after = await observe(source, partitions, _VISIBLE_GROUPS)
    except AegisError as error:
        for info in infos:
            statuses[info.name].blockers = [str(error)]
        return
    blockers = blockers_of(before, after)
    for info in infos:
        status = statuses[info.name]
        if (topic := topics.get(info.name)) is None:
            status.blockers = [f"Kafka has no topic {info.name} any more, or hides it."]
            continue
        bounds = [after.bounds[partition] for partition in topic.all_partitions]
        status.source, status.time_ms = source.address, now_ms()
        status.starts = [each.start for each in bounds]
        status.ends = [each.stable for each in bounds]
        status.blockers = plan_existing(topic, info).obstacles + blockers.get(topic.name, [])


async def _lag(engine: StreamingEngine, name: str, status: TopicStatus) -> int | None:
    if not status.ends:
        return None
    found = await list_offsets(engine.cluster, name, engine.deadline(None))
    return sum(
        max(0, end - max(start, found[number].high_watermark if number in found else 0))
        for number, (start, end) in enumerate(zip(status.starts, status.ends, strict=True))
    )


def _row(name: str, state: str, status: TopicStatus, lag: int | None) -> dict[str, Any]:
    return {
        "topic": name,
        "state": state,
        "source": status.source,
        "lag": lag,
        "seen_ms": status.time_ms or None,
        "blockers": [status.error, *status.blockers] if status.error else status.blockers,
    }
