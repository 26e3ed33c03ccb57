"""Finds where the input of an application begins, if its earlier records are gone or skipped."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from aegis_cluster.client.read.checkpoint import Point
from aegis_cluster.client.read.continuity import Continuity
from aegis_cluster.client.read.message_batch import Block
from aegis_cluster.stream.common.reading import read_some, stored_offsets
from aegis_cluster.stream.deployments.table_losses import Gap
from aegis_cluster.stream.event_time import PROCESSING_TIME, time_reader
from aegis_cluster.stream.stores.state import NEVER

if TYPE_CHECKING:
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.stream.deployments.application import Application
    from aegis_cluster.stream.node_specs import Source
    from aegis_cluster.wire.records import RecordColumns


async def gap_of(
    app: Application,
    topic: str,
    starts: Mapping[TopicPartition, int],
    source: Source | None = None,
    *,
    is_recreated: bool = False,
) -> Gap | None:
    """Return the latest gap of a topic's partitions; None if all their records will be read.

    starts: the offsets at which reading begins, by default the first that are left.
    source: gives the event time.
    """
    gaps = []
    for partition in app.logs([topic]):
        kept = await stored_offsets(app.engine, partition, settled=True)
        start = max(kept.start, starts.get(partition, 0))
        is_expired = await app.continuity(partition, Point(0)) is Continuity.HOLE
        if is_expired or is_recreated or start > kept.start:
            batches, _ = await read_some(app.engine, partition, range(start, kept.stop), records=1)
            gaps.append(_before(partition, batches[0].part(0, 1), source) if batches else Gap())
    if not gaps:
        return None
    return Gap(max(gap.sent_ms for gap in gaps), max(gap.event_ms for gap in gaps))


def _before(partition: TopicPartition, record: RecordColumns, source: Source | None) -> Gap:
    ((_, sent_ms, _, value, headers),) = record.records()
    if source is None or source.timestamp is PROCESSING_TIME:
        return Gap(sent_ms)
    try:
        batch = Block(partition, record).take_rest()
        time_ms = sent_ms
        decoded = batch.values[0] if source.model is None else source.model.decode(value, headers)
        if source.reader is not None:
            (_, _, decoded, time_ms), *_ = source.reader.read(batch)
        time_of = time_reader(source.timestamp, source.unit, source.zone)
        return Gap(sent_ms, time_of(decoded) if time_of else time_ms)
    except Exception:  # noqa: BLE001 - the task reports a record that it cannot read
        return Gap(sent_ms, NEVER)
