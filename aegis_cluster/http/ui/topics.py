"""The dashboard's routes that list and describe topics, and feeds.

Figures come from `ClusterMonitor`, the cache that all users share, and are filtered by the
permissions of the request's user (`request_access`, `visibility`) and by its search text
(`filter_text`).
"""

from __future__ import annotations

import dataclasses
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import asdict

from aegis_cluster.basics.topic_roles import PROCESSOR, is_internal_topic
from aegis_cluster.cdc.commands import status_in, why_no_status
from aegis_cluster.cdc.control_topic import feed_in, known_topic_of
from aegis_cluster.client.admin.status import partition_json
from aegis_cluster.errors import AegisError, NotReady
from aegis_cluster.http.access import request_access
from aegis_cluster.http.ui import shapes
from aegis_cluster.http.ui.parameters import filter_text, may, page, visibility
from aegis_cluster.http.ui.watch import ANSWER_S
from aegis_cluster.limits import CONNECTOR_SILENT_S
from aegis_cluster.security.acl.model import Kind, Operation
from aegis_cluster.topic_options import settings_in_words
from aegis_cluster.wire.view_topics import view_in

if TYPE_CHECKING:
    from aegis_cluster.client.admin.status_snapshot import PartitionStatus, StatusSnapshot
    from aegis_cluster.http.data.calls import HttpCall
    from aegis_cluster.http.ui.watch import ClusterMonitor

SKIPPED_MAX: Final = 100


async def listed(watch: ClusterMonitor, call: HttpCall) -> shapes.Topics:
    order = call.choice("sort", "name", "messages", "bytes", "rate")
    kind = call.choice("kind", "", "topic", "events", "cdc", "table")
    text = filter_text(call)
    sees = visibility(call)
    snapshot = await watch.snapshot()
    rows = [
        _row(watch, snapshot, name)
        for name, info in sorted(snapshot.infos.items())
        if text in name.casefold()
        and kind in ("", "table", "events" if info.settings.holds_events else info.settings.kind)
        and not is_internal_topic(name)
        and sees(name)
    ]
    if kind == "table":  # users' topics and views, for SQL
        rows = [r for r in rows if snapshot.infos[r.name].role.is_listed or r.table != r.name]
    rows.sort(key=lambda row: not snapshot.infos[row.name].role.is_listed)
    if order != "name":
        rows.sort(key=lambda row: -(getattr(row, order) or 0))
    return shapes.Topics(len(rows), page(call, rows))


def _row(watch: ClusterMonitor, snapshot: StatusSnapshot, name: str) -> shapes.TopicRow:
    settings = snapshot.infos[name].settings
    partitions = snapshot.topics[name]
    led = [row.report for row in partitions if row.report]
    leaderless = len(partitions) - len(led)
    view = view_in(name) if snapshot.infos[name].role is PROCESSOR else None
    return shapes.TopicRow(
        name,
        ".".join(view) if view else name,
        settings.kind,
        settings.holds_events,
        settings.compacts,
        len(partitions),
        max(len(row.replicas) for row in partitions),
        None if leaderless else sum(row.high_watermark - row.log_start for row in led),
        None if leaderless else sum(row.bytes or 0 for row in led),
        round(watch.history.rates.get(name, 0.0), 1),
        leaderless,
        sum(row.is_under_replicated for row in partitions),
        sum(row.remote_bytes or 0 for row in led)
        if settings.was_tiered and not leaderless
        else None,
    )


def _partition(snapshot: StatusSnapshot, number: int, row: PartitionStatus) -> shapes.PartitionRow:
    fields = partition_json(snapshot, number, row)
    fields |= {"start": fields["log_start"], "end": fields["high_watermark"]}
    return msgspec.convert(fields, shapes.PartitionRow)


async def describe(watch: ClusterMonitor, call: HttpCall) -> shapes.TopicDetails:
    info = await call.topic()
    sees = visibility(call, Kind.GROUP)
    name = info.name
    snapshot = await watch.snapshot_of([name])
    groups = await watch.groups_soon()
    if name not in snapshot.infos:
        raise NotReady(f"The nodes have not reported on {name} yet.")
    row = _row(watch, snapshot, name)
    lags = {n: g.lag.by_topic().get(name) for n, g in groups.by_name.items() if sees(n)}
    is_silent = any(groups.by_name[reader].type is None for reader in lags)
    takes_messages = info.role.is_listed and not (row.holds_events or row.kind == "cdc")

    async def may_change(operation: Operation) -> bool:
        return info.role.is_listed and await may(call, operation, Kind.TOPIC, name)

    return shapes.TopicDetails(
        **asdict(row),
        settings=dataclasses.asdict(info.settings),
        may=shapes.May(
            await may(call, Operation.READ, Kind.TOPIC, name),
            takes_messages and await may_change(Operation.WRITE),
        ),
        partition_list=[_partition(snapshot, *each) for each in enumerate(snapshot.topics[name])],
        groups=[shapes.Reader(n, lag.total, lag.unknown) for n, lag in lags.items() if lag],
        unknown=groups.unknown or ("Some groups have not answered." if is_silent else None),
        options={k.replace("-", "_"): v for k, v in settings_in_words(info.settings).items()},
        may_alter=await may_change(Operation.ALTER) or await may_change(Operation.ALTER_CONFIGS),
        may_delete=await may_change(Operation.DELETE),
        queues=await _queues_of(watch, call, name),
    )


async def _queues_of(watch: ClusterMonitor, call: HttpCall, topic: str) -> list[str] | None:
    with suppress(AegisError):
        # The monitor's engine is the gateway's own client of the cluster.
        found = await watch.engine.list_subscriptions(topic, timeout=ANSWER_S)
        return list(filter(visibility(call, Kind.QUEUE), (queue.name for queue in found)))
    return None


async def feeds(watch: ClusterMonitor, call: HttpCall) -> shapes.Feeds:
    sees = visibility(call)
    snapshot = await watch.snapshot()
    names = (name for name in snapshot.topics if snapshot.infos[name].settings.kind == "cdc")
    rows = [_row(watch, snapshot, name) for name in names if sees(name)]
    visit = request_access(call.request)

    def may_read(feed: str) -> bool:
        return visit.permits(Operation.READ, Kind.TOPIC, known_topic_of(watch.engine, feed))

    def is_hidden(feed: str) -> bool:
        return feed not in known and (watch.engine.cluster.metadata.has_acls or not may_read(feed))

    known, skipped = await watch.shared(_connectors) if rows else ({}, [])
    known = {feed: status for feed, status in known.items() if may_read(feed)}
    skipped = [record for record in skipped if may_read(record["feed"])]
    return shapes.Feeds(
        [
            shapes.Feed(
                row.name,
                row.partitions,
                row.messages,
                known.get(row.name),
                [record for record in skipped if record.get("feed") == row.name][-SKIPPED_MAX:],
                why_no_status(row.name) if is_hidden(row.name) else None,
            )
            for row in rows
        ]
    )


async def _connectors(
    watch: ClusterMonitor,
) -> tuple[dict[str, dict[str, Any]], list[dict[str, Any]]]:
    """The statuses by feed, and the records of skipped changes."""
    reports, skipped = await watch.connectors.newest(watch.engine.cluster)
    known = {feed: status_in(message) for feed, message in reports.items()}
    for status in known.values():
        if status["silent_s"] > CONNECTOR_SILENT_S and status.get("role") != "stopped":
            status["role"] = "silent"
    return known, [{**message.payload, "feed": feed_in(name)} for name, message in skipped.items()]
