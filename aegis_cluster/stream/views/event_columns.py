"""Reads the columns of an event store's events from whole Arrow tables of messages.

The columns equal those that `query.events` gives a query. An event's stream and version are in the
annotation of its batch, and all else is in its headers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from aegis_cluster.wire import event_frames

if TYPE_CHECKING:
    from collections.abc import Sequence

    from aegis_cluster.wire.records import RecordColumns

_UUID_HYPHENS: Final = (8, 13, 18, 23)


def streams_and_versions(batches: Sequence[RecordColumns], offsets: Any) -> tuple[Any, Any]:
    """Return the stream and the version of the records at `offsets`; nulls for plain messages."""
    starts: list[int] = []
    streams: list[str | None] = []
    versions: list[int | None] = []
    for batch in batches:
        if not (batch.annotation and event_frames.ID_HEADER in dict(batch.headers[0])):
            starts.append(batch.offsets[0])
            streams.append(None)
            versions.append(None)
        elif not starts or starts[-1] < batch.base_offset:  # a batch may arrive in several parts
            start = batch.base_offset
            for events in event_frames.decode_annotation(batch.annotation):
                if events.count:
                    starts.append(start)
                    streams.append(events.stream)
                    versions.append(events.first)
                    start += events.count
    runs = np.searchsorted(starts, offsets, "right") - 1
    first_versions = pa.array(versions, pa.int64()).take(runs)
    return (
        pa.array(streams, pa.string()).take(runs),
        pc.add(first_versions, offsets - np.take(starts, runs)),
    )


def readable(messages: Any) -> Any:
    """Leave out the events that the store keeps for itself, and all encrypted data."""
    if messages["stream"].null_count == len(messages):
        return messages
    values = pc.if_else(are_encrypted(messages), None, messages["value"])
    messages = messages.set_column(messages.column_names.index("value"), "value", values)
    is_internal = pc.starts_with(messages["stream"], event_frames.SYSTEM_PREFIX)
    return messages.filter(pc.invert(is_internal.fill_null(False)))


def are_encrypted(events: Any) -> Any:
    return _header(events, event_frames.SUBJECT_HEADER).is_valid()


def column(events: Any, name: str) -> Any:
    """Return one of `query.events.COLUMNS`."""
    match name:
        case "event_type":
            return _header(events, event_frames.TYPE_HEADER).cast(pa.string())
        case "metadata":
            return _header(events, event_frames.METADATA_HEADER).cast(pa.string()).fill_null("{}")
        case "event_id":
            return _uuid_texts(_header(events, event_frames.ID_HEADER))
    return events[name]


def _header(messages: Any, name: str) -> Any:
    """Return each message's value of a header, or null."""
    headers = messages["headers"].combine_chunks()
    names, values = pc.list_flatten(headers).flatten()
    is_wanted = pc.equal(names, name)
    rows = pc.list_parent_indices(headers).filter(is_wanted)
    return values.filter(is_wanted).take(pc.index_in(np.arange(len(messages)), rows))


def _uuid_texts(ids: Any) -> Any:
    joined = pc.binary_join(pa.ListArray.from_arrays([0, len(ids)], ids), b"")[0].as_py()
    texts = pc.split_pattern(joined.hex(" ", event_frames.EVENT_ID_BYTES), " ").values
    for position in _UUID_HYPHENS:
        texts = pc.binary_replace_slice(texts, position, position, "-")
    return texts
