"""Finds events that the application has erased or hidden, and that a rebuild would leave out."""

from __future__ import annotations

from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING

from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.read.scan import scan
from aegis_cluster.event.aggregate_history import DECISION_TYPE
from aegis_cluster.event.codec import subjects_in
from aegis_cluster.event.subjects import cached
from aegis_cluster.wire.event_frames import SETTINGS_PREFIX, TYPE_HEADER

if TYPE_CHECKING:
    from collections.abc import Iterable

    from aegis_cluster.event.log import EventLog
    from aegis_cluster.event.names import Filter
    from aegis_cluster.wire.records import Record


async def withdrawn_events(store: EventLog, chosen: Filter) -> str:
    """Describe the first stream of a filter that lacks events or their data; "" if none does."""
    offsets = await store.engine.offsets(store.topic)
    ranges = {number: range(it.log_start, it.last_stable_offset) for number, it in offsets.items()}
    deadline = partial(store.engine.deadline, None)
    reading = scan(store.engine.cluster, await store.info(), ranges, deadline, Fetcher.next_batches)
    async with aclosing(reading) as chunks:
        async for chunk in chunks:
            records = [record for batch in chunk.batches for record in batch.records()]
            if stream := _with_erased_data(store, chosen, records):
                return f"events of {stream!r} are erased"
            for stream in _configured(chosen, records):
                if await _hides_events(store, stream):
                    return f"events of {stream!r} are deleted or truncated"
    return ""


def _with_erased_data(store: EventLog, chosen: Filter, records: Iterable[Record]) -> str:
    if (keys := store.subject_keys) is None:
        return ""
    with cached(keys):
        for record in records:
            stream, event_type = _stream_and_type(record)
            # An upcaster may turn any type into a wanted one.
            has_type = chosen.types is None or event_type in (*chosen.types, *store.upcasters)
            states = map(keys.status, subjects_in([(0, record)]))
            if has_type and chosen.wants_stream(stream) and "destroyed" in states:
                return stream
    return ""


def _configured(chosen: Filter, records: Iterable[Record]) -> list[str]:
    """Return the streams whose settings these records change."""
    decided = (name for name, kind in map(_stream_and_type, records) if kind == DECISION_TYPE)
    streams = {name[len(SETTINGS_PREFIX) :] for name in decided if name.startswith(SETTINGS_PREFIX)}
    return sorted(filter(chosen.wants_stream, streams))


async def _hides_events(store: EventLog, stream: str) -> bool:
    page = await store.page(stream, 0)
    first = page.records[0][0] if page.records else page.head.last + 1
    return first > 0


def _stream_and_type(record: Record) -> tuple[str, str]:
    event_type = dict(record.headers).get(TYPE_HEADER) or b""
    return (record.key or b"").decode(), event_type.decode()
