"""Events that are converted as whole batches equal those that are converted one by one."""

from __future__ import annotations

import pytest

from aegis_cluster.stream.other_sources import stored_messages
from aegis_cluster.stream.views import messages
from aegis_cluster.wire import event_frames
from aegis_cluster.wire.records import RecordColumns

ID = bytes(event_frames.EVENT_ID_BYTES)
PLAIN = [(event_frames.ID_HEADER, ID), (event_frames.TYPE_HEADER, b"Paid")]
ENCRYPTED = [*PLAIN, (event_frames.SUBJECT_HEADER, b"ann")]


def append_at(base):
    """Return an append to several streams, from which a compaction has removed one event."""
    counts = {"a": 3, "only expected": 0, "$$a": 1, "b": 2}
    streams = [event_frames.StreamEvents(name, base, ID * count) for name, count in counts.items()]
    offsets = [base + number for number in range(1, 6)]
    headers = [PLAIN, ENCRYPTED, PLAIN, PLAIN, PLAIN]
    annotation = event_frames.encode_annotation(streams)
    return RecordColumns(offsets, [0] * 5, [b"k"] * 5, [b"{}"] * 5, headers, annotation, base)


@pytest.mark.parametrize("cut", range(1, 5))
def test_an_append_may_arrive_in_parts(cut):
    batches = [append_at(0).part(0, cut), append_at(0).part(cut, 5), append_at(6)]
    converted = messages.of_records(0, batches)
    one_by_one = messages.of_rows([row for batch in batches for row in stored_messages(0, batch)])
    assert converted.to_pylist() == one_by_one.to_pylist()
    assert converted["version"].to_pylist() == [1, 2, 0, 1, 7, 8, 6, 7]
    assert converted["value"].null_count == 2
