"""Finds the offsets that have a message, from the headers of batches where these suffice.

The result is an `Offer`, from which a share group's coordinator learns what it can deliver.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.errors import CorruptRecord
from aegis_cluster.kafka.records.empty_batches import offset_after
from aegis_cluster.limits import SUBSCRIPTION_REPORT_OFFSETS_MAX
from aegis_cluster.wire.batch import decode_columns
from aegis_cluster.wire.layout import batch_header
from aegis_cluster.wire.messages.subscriptions import Offer

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId

Span = tuple[int, int]
"""The offsets [first, end)."""


def add_span(spans: list[Span], first: int, end: int) -> None:
    """Append offsets, and join neighbours."""
    if spans and spans[-1][1] == first:
        spans[-1] = spans[-1][0], end
    elif first < end:
        spans.append((first, end))


def messages_in(batch: memoryview) -> list[Span]:
    """Return the offsets of a batch's records; none for a marker."""
    header = batch_header(batch)
    spans = list[Span]()
    whole = [(header.base_offset, header.base_offset + header.last_offset_delta + 1)]
    if header.is_control or not header.count:
        return []
    if header.count == header.last_offset_delta + 1:
        return whole
    try:
        for offset in decode_columns(batch).offsets:  # compaction has left gaps
            add_span(spans, offset, offset + 1)
    except CorruptRecord:
        return whole  # the client reports that
    return spans


def offer_of(
    log: LogId,
    first: int,
    batches: Iterable[memoryview],
    aborted: Sequence[tuple[int, int, int]] | None,
) -> Offer:
    """Describe the batches of a read at `first`, as far as one offer can.

    aborted: producer, first and last offset of each aborted range; None: the records of all
    transactions count.
    """
    runs = list[Span]()
    batch_spans = list[Span]()
    may_abort = False
    end = first
    capacity = SUBSCRIPTION_REPORT_OFFSETS_MAX
    for batch in batches:
        header = batch_header(batch)
        spans = messages_in(batch)
        if header.is_transactional and spans:
            may_abort |= aborted is None
            producer = header.producer_id
            at = header.base_offset
            if any(producer == row[0] and row[1] <= at <= row[2] for row in aborted or ()):
                spans = []
        spans = [(max(low, first), high) for low, high in spans if high > first]
        count = sum(high - low for low, high in spans)
        if count > capacity and runs:
            break
        if count > 1:
            batch_spans.append((spans[0][0], spans[-1][1]))
        for low, high in spans:
            end = min(high, low + capacity)
            add_span(runs, low, end)
            capacity -= end - low
            if end < high:
                return Offer(log, first, end, tuple(runs), tuple(batch_spans), may_abort=may_abort)
        end = max(end, offset_after(batch))
    return Offer(log, first, end, tuple(runs), tuple(batch_spans), may_abort=may_abort)
