"""The rows of a snapshot are cut out of their envelopes, with the result that parsing gives."""

from __future__ import annotations

from dataclasses import replace
from decimal import Decimal

import pytest

from aegis_cluster.cdc.envelope import RowChange
from aegis_cluster.cdc.events import ChangeSource
from aegis_cluster.client.read.message_batch import MessageBatch
from aegis_cluster.stream.common import envelopes
from aegis_cluster.stream.common.envelopes import RawChanges, SnapshotRows
from aegis_cluster.stream.operators.source_step import part_of
from aegis_cluster.stream.views.changes import changes_in
from aegis_cluster.wire.records import RecordColumns

SOURCE = ChangeSource("shop", "public", "orders", "postgresql")
COUNT = 120


def snapshot():
    rows = ({"id": n, "note": ',"source":{é' * (n % 3), "total": Decimal(n)} for n in range(COUNT))
    return [
        RowChange(SOURCE, "r", (7, 5 + n), 1, {"id": n}, after=row, is_last=n == COUNT - 1)
        for n, row in enumerate(rows)
    ]


def decoded(changes):
    keys = [change.record_key for change in changes]
    values = [change.record_value("shop", 2) for change in changes]
    columns = RecordColumns([*range(10, 10 + COUNT)], [1] * COUNT, keys, values, None)
    return RawChanges.of(MessageBatch("shop", 0, None, None, keys, values, columns))


@pytest.mark.parametrize(
    "unlike",
    [
        {},
        {"op": "c"},
        {"source": ChangeSource("shop", "public", "others", "postgresql")},
        {"after": {"id": 50, "total": None}},
        {"before": {"id": 1}},
        {"position": (7, 5000)},
    ],
    ids=str,
)
def test_rows_are_cut_out_only_if_the_envelopes_are_alike(unlike, monkeypatch):
    changes = snapshot()
    changes[50] = replace(changes[50], **unlike)
    quick = decoded(changes)
    assert (type(quick.values[0]) is SnapshotRows) == (not unlike)
    monkeypatch.setattr(envelopes, "SNAPSHOT_ROWS_MIN", COUNT + 1)
    parsed = decoded(changes)
    for part in ((0, COUNT), (3, 70), (COUNT - 2, COUNT), (COUNT - 1, COUNT)):
        found, wanted = (changes_in.__wrapped__(part_of(each, *part)) for each in (quick, parsed))
        assert found[0].to_pylist() == wanted[0].to_pylist()
