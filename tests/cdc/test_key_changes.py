"""All readers of a feed pair the halves of a changed key in one way, and count no row twice."""

import json
import sqlite3
from contextlib import closing
from types import SimpleNamespace

import pytest

from aegis_cluster.cdc import UNCHANGED, ChangeSource, SQLiteTarget
from aegis_cluster.cdc.envelope import RowChange
from aegis_cluster.cdc.mirror.mirror import Mirror
from aegis_cluster.cdc.verify.feed_rows import FeedRows
from aegis_cluster.cdc.verify.probe import SourceTable
from aegis_cluster.cdc.verify.spill import ComparedTable
from aegis_cluster.client.message import ReceivedMessage
from aegis_cluster.client.read.message_batch import MessageBatch
from aegis_cluster.query import current_rows
from aegis_cluster.stream import StreamProcessor, changes
from aegis_cluster.stream.common.envelopes import RawChanges
from aegis_cluster.stream.other_sources import feed_source
from aegis_cluster.stream.views import changes as view_changes
from aegis_cluster.testing import TopologyTestDriver
from aegis_cluster.wire.types import UNCHANGED_PLACEHOLDER

TABLE = ChangeSource("shop", "public", "t", "postgresql")

# With two partitions, odd and even keys are apart. Each step is a statement.
HISTORIES = {
    "a key change within a partition": "insert 1, insert 3, move 1 5",
    "a key change to another partition": "insert 1, move 1 2",
    "after an unrelated delete": "insert 1, insert 2, delete 1, move 2 3",
    "after an unrelated delete in the same partition": "insert 1, insert 3, delete 1, move 3 5",
    "to the key of a deleted row": "insert 1, insert 2, delete 1, move 2 1",
    "two changes in a row": "insert 1, insert 2, move 1 4, move 2 3",
    "there and back": "insert 1, insert 2, move 1 3, move 3 1, update 1",
    "after a truncate": "insert 1, delete 1, truncate, insert 2, move 2 1",
    "between repeated snapshots": "insert 1, insert 2, snapshot, delete 1, move 2 3, snapshot",
    "an update after a delete": "insert 1, insert 3, delete 1, update 3",
}


def feed_of(history, partitions):
    """Return the records, each with its partition, and the bodies that the table has in the end."""
    bodies = {}
    records = []

    def add(op, key, body=None, sequence=0):
        row = None if key is None else {"id": key}
        half = {"before": row} if op == "d" else {"after": row and row | {"body": body}}
        change = RowChange(TABLE, op, (lsn, sequence), 0, row, transaction_id=str(lsn), **half)
        homes = range(partitions) if key is None else [key % partitions]
        records.extend((n, change.record_key, change.record_value("shop", 0)) for n in homes)

    for lsn, step in enumerate(history.split(", "), 1):
        match [int(word) if word.isdigit() else word for word in step.split()]:
            case ["insert", key]:
                bodies[key] = f"body {lsn}"
                add("c", key, bodies[key])
            case ["update", key]:
                add("u", key, UNCHANGED)
            case ["delete", key]:
                del bodies[key]
                add("d", key)
            case ["move", old, new]:
                bodies[new] = bodies.pop(old)
                add("d", old)
                add("c", new, UNCHANGED, 1)
            case ["truncate"]:
                bodies.clear()
                add("t", None)
            case ["snapshot"]:
                for sequence, (key, body) in enumerate(bodies.items()):
                    add("r", key, body, sequence)
    return records, bodies


def by_partition(records):
    return [[record for record in records if record[0] == number] for number in (0, 1)]


def mirrored(records, directory):
    target = SQLiteTarget(directory / "copy.db")
    mirror = Mirror(None, "shop", target, ["*"])
    mirror._opened()
    messages = [
        ReceivedMessage(key=key, payload=json.loads(value), topic="shop", partition=n, offset=at)
        for at, (n, key, value) in enumerate(records)
    ]
    with closing(target):
        mirror._apply(messages)
        return dict(target.ask("SELECT id, body FROM t"))


def verified(records, _):
    table = ComparedTable(0, SourceTable(TABLE, ("id", "body"), ("id",)), ("id", "body"), {})
    with closing(sqlite3.connect(":memory:")) as spill:
        rows = FeedRows(spill, [table], ())
        for share in by_partition(records):
            rows.apply((n, key and key.decode(), json.loads(value)) for n, key, value in share)
        states = spill.execute("SELECT state FROM feed WHERE state IS NOT NULL")
        return dict(json.loads(state) for (state,) in states)


def queried(records, _):
    rows = []
    for share in by_partition(records):
        partition = current_rows._Partition(["public.t"])
        for _, key, value in share:
            partition._apply("public.t", key, current_rows._CHANGE(value))
        partition._settle()
        rows += map(json.loads, partition.rows())
    return {row["id"]: row["body"] for row in rows}


def stored_batch(share):
    """Return records as a processor fetches them."""
    keys = [key and key.decode() for _, key, _ in share]
    stored = SimpleNamespace(keys=keys, values=[value for *_, value in share], headers=[])
    offsets = range(len(share))
    return MessageBatch("shop", 0, offsets, [0] * len(share), keys, stored.values, stored)


def in_live_table(records, _):
    shown = {}
    app = StreamProcessor(None, "app", on_error="skip")
    app.table(changes("shop", "t")).sink(shown.__setitem__, with_key=True)
    driver = TopologyTestDriver(app, partitions=2)
    read = feed_source("shop", ("t",), is_table=True).read
    for record in records:
        for change in read(stored_batch([record])):
            driver.pipe("shop", change.value, key=change.key, partition=record[0])
        driver.crash()
    return {key: row["body"] for key, row in shown.items() if row is not None}


def in_view(records, _):
    rows = {}
    for share in by_partition(records):
        logged = []
        deleted = None, None
        for some in filter(None, (share[:3], share[3:])):
            batch = RawChanges.of(stored_batch(some))
            found, _ = view_changes.changes_in.__wrapped__(batch)
            added = view_changes.with_origins(found, *deleted)
            deleted = view_changes.deletion_at(found, len(found) - 1)
            logged += view_changes.completed(added, [c for c in logged if c["row"]]).to_pylist()
        latest = {}
        for change in logged:
            latest = latest | {change["key"]: change["row"]} if change["key"] else {}
        rows |= {row["id"]: row["body"] for row in map(json.loads, filter(None, latest.values()))}
    return rows


@pytest.mark.parametrize("partitions", [1, 2])
@pytest.mark.parametrize("reader", [mirrored, verified, queried, in_live_table, in_view])
@pytest.mark.parametrize("history", HISTORIES.values(), ids=HISTORIES)
def test_no_reader_shows_the_value_of_another_row(history, reader, partitions, tmp_path):
    records, bodies = feed_of(history, partitions)
    shown = reader(records, tmp_path)
    if partitions == 1 or history.endswith("snapshot"):
        assert shown == bodies
    else:  # a value that has moved to another partition follows with the connector's snapshot
        known = {
            key: body for key, body in shown.items() if body not in (None, UNCHANGED_PLACEHOLDER)
        }
        assert known.items() <= bodies.items()
        assert shown.keys() <= bodies.keys()


@pytest.mark.parametrize(
    ("reader", "module"),
    [
        (verified, "cdc.verify.feed_rows"),
        (queried, "query.current_rows"),
        (in_live_table, "stream.tables.captured"),
        (in_view, "stream.views.changes"),
    ],
)
def test_a_reader_that_takes_any_delete_is_found(reader, module, tmp_path, monkeypatch):
    monkeypatch.setattr(f"aegis_cluster.{module}.is_key_change", lambda *_: True)
    with pytest.raises(AssertionError):
        test_no_reader_shows_the_value_of_another_row(
            HISTORIES["after an unrelated delete"], reader, 2, tmp_path
        )
