"""Snapshots of MySQL, its marks and the gaps in its log, without a server."""

from __future__ import annotations

import struct
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from aegis_cluster.cdc.mysql import binlog
from aegis_cluster.cdc.mysql.binlog import TableMap
from aegis_cluster.cdc.mysql.connection import LostLog
from aegis_cluster.cdc.mysql.gtids import MariaDBGtidSet, MySQLGtidSet
from aegis_cluster.cdc.mysql.output import Output
from aegis_cluster.cdc.mysql.progress import CaptureProgress, LogPosition, SentChunk, Tail
from aegis_cluster.cdc.mysql.schema import Schema
from aegis_cluster.cdc.mysql.scope import Scope
from aegis_cluster.cdc.mysql.snapshots import Snapshots
from aegis_cluster.cdc.mysql.stream import ChangeStream
from aegis_cluster.cdc.mysql.system_catalog import SEQUENCE, TableDefinition
from aegis_cluster.cdc.mysql.takeover import Overlap, tail_of
from aegis_cluster.cdc.mysql.tokens import Name
from aegis_cluster.cdc.source import PartitionResumeState
from aegis_cluster.cdc.table_choice import TableChoice

AT = LogPosition(1, 100)
_OPEN = ExitStack()


@pytest.fixture(autouse=True)
def _snapshots_are_closed():
    with _OPEN:
        yield


class Halfway:
    """A reader's parts, between two transactions. Every table has `rows`."""

    def __init__(self, names: list[str], rows: list[dict], key: tuple = (), **options: Any) -> None:
        self.rows = rows
        self.schema = Schema(None, Scope("shop", "shop", None, TableChoice()), lambda _: None)
        self.schema.captured = {
            n: TableDefinition(n, "InnoDB", 1, (("x", "int"),), key) for n in names
        }
        self.progress = CaptureProgress("", AT, reading=None, asked=names[:1])
        self.stream = ChangeStream(
            self.schema, AT, MariaDBGtidSet("0-1-5"), self.progress.first, None, None, **options
        )
        self.output = Output(lambda progress: self.snapshots.complete(progress))
        self.output.begin(self.progress, self.stream)
        reader = SimpleNamespace(
            snapshot=lambda _: nullcontext(AT),
            reading_chunk=lambda *_: nullcontext((AT, "")),
            rows=lambda *_, **__: ((row, [str(row["x"])]) for row in self.rows),
        )
        self.snapshots = Snapshots(reader, self.schema, self.output, 100_000)
        _OPEN.callback(self.snapshots.close)

    def step(self) -> list:
        self.snapshots.take_needs()
        self.snapshots.step()
        for _ in self.snapshots.work or ():
            pass
        self.snapshots.work = None
        batches = [*self.output.batches]
        self.output.batches.clear()
        return batches

    def changes(self, steps: int = 6) -> list[tuple[str, Any]]:
        batches = [batch for _ in range(steps) for batch in self.step()]
        return [(c.op, c.key and c.key["x"]) for batch in batches for c in batch.changes]


def progress_in(mark: bytes) -> CaptureProgress:
    return CaptureProgress.stored([PartitionResumeState((1, 1), mark)])[0]


def test_all_tables_are_read_again_even_if_rows_of_one_were_waiting() -> None:
    """Those rows are older than the new beginning."""
    names = [f"t{number}" for number in range(70, 10, -1)]
    reader = Halfway(names, [{"x": 1}])
    reader.step()
    reader.schema.pending.read += names
    reader.snapshots.take_needs()
    assert (reader.snapshots.stop, reader.snapshots.turn()) == (None, "t11")


def test_large_rows_without_a_key_come_in_small_batches() -> None:
    """One batch would need the memory of all of them at once."""
    reader = Halfway(["t"], [{"x": "x" * 500_000}] * 10)
    sizes = [sum(c.op == "r" for c in batch.changes) for batch in reader.step() + reader.step()]
    assert sum(sizes) == 10
    assert max(sizes) <= 3


def test_rows_that_were_read_before_their_table_was_altered_are_not_sent() -> None:
    reader = Halfway(["t"], [{"x": 1}])
    reader.step()
    reader.schema.captured["t"] = replace(reader.schema.captured["t"], key=("x",))
    assert reader.changes() == [("r", 1)]


def test_a_stale_table_sends_what_differs_and_then_rests() -> None:
    reader = Halfway(["t"], [{"x": 1}, {"x": 2}, {"x": 3}], ("x",))
    reader.schema.children = {"t"}
    reader.snapshots.begin_empty(["t"])
    reader.changes()
    reader.rows = [{"x": 1}, {"x": 3, "y": 1}, {"x": 4}]
    reader.schema.pending.stale.add("t")
    assert reader.changes() == [("u", 3), ("c", 4), ("d", 2)]
    reader.rows = []
    reader.schema.pending.stale.add("t")
    reader.snapshots._rests_until["t"] += 3600
    assert reader.changes() == []
    reader.output.mark()
    assert progress_in(reader.output.batches[-1].mark).notes.stale == ["t"]


def test_a_table_is_noted_before_it_is_emptied() -> None:
    """After a crash in between, the next connector may see no reason to read it."""
    reader = Halfway(["t"], [], ("x",))
    reader.schema.pending.rebuilt.append("t")
    first, second, *_ = reader.step()
    assert progress_in(first.mark).notes.stale == ["t"]
    assert [change.op for change in second.changes] == ["t"]


def test_a_mark_does_not_claim_a_chunk_that_a_partition_lacks() -> None:
    reader = Halfway(["t"], [], ("x",))
    reader.progress.chunk = SentChunk("t", ["x"], ["5"], ["9"])
    reader.snapshots.lacking = frozenset({1})
    reader.output.mark()
    assert progress_in(reader.output.batches[0].mark).chunk.end == ["5"]


def test_a_mark_keeps_the_form_that_earlier_releases_read() -> None:
    mark = CaptureProgress("log", AT, asked=["t"]).with_tail(Tail("0-1-5", (7, 1)))
    values = msgspec.msgpack.decode(mark)
    assert (len(values), values[8][0], values[8][1][0]) == (11, "t", "\0")
    assert (progress_in(mark).asked, progress_in(mark).is_old) == (["t"], False)
    assert tail_of(PartitionResumeState((7, 1), mark)).gtids == "0-1-5"
    with pytest.raises(LostLog):
        tail_of(PartitionResumeState((7, 2), mark))


@pytest.mark.parametrize(
    ("kind", "form"),
    [(MariaDBGtidSet, "0-1-{}"), (MySQLGtidSet, "3e11fa47-71ca-11e1-9e33-c80aa9429562:{}")],
)
def test_after_a_takeover_each_partition_gets_only_what_it_lacks(kind: Any, form: str) -> None:
    def up_to(last: int) -> str:
        return form.format(last if kind is MariaDBGtidSet else f"1-{last}")

    tails = [Tail(up_to(3), AT), Tail(up_to(6), AT, form.format(7), 5), Tail(up_to(7), AT)]
    overlap = Overlap(kind, up_to(5), tails)
    for number, shares in ((6, [("abc", {0})]), (7, [("a", {0}), ("bc", {0, 1})])):
        assert overlap
        assert [*overlap.shares(form.format(number), "abc", 4)] == shares
        overlap.passed(form.format(number))
    assert not overlap


def test_a_replica_with_other_tail_of_the_same_numbers_is_behind() -> None:
    assert MariaDBGtidSet("0-1-7").is_within("0-1-8,0-2-9")
    assert not MariaDBGtidSet("0-1-7").is_within("0-1-6,0-2-9")


@pytest.mark.parametrize(
    ("kind", "said"), [(binlog.INCIDENT, "changes are missing there"), (99, "unknown type 99")]
)
def test_an_incident_or_an_unknown_event_is_a_gap(kind: int, said: str) -> None:
    event = binlog.Event.parse(struct.pack("<IBIIIH", 1, kind, 1, 19, 119, 0))
    stops, reads_again = Halfway([], []), Halfway([], [], _resnapshot_if_lost=True)
    for reader in (stops, reads_again):
        reader.stream.take(event)
        list(reader.stream.committed_changes)
        assert reader.stream.is_between_transactions
    (change,) = stops.stream.out
    assert said in change.failure
    assert said in reads_again.schema.pending.lost


def test_a_sequence_that_was_created_during_a_look_stays_out_of_the_feed() -> None:
    schema = Halfway([], []).schema
    schema._since, schema._until = LogPosition(1, 50), LogPosition(1, 150)
    schema.read_catalog = lambda: schema.tables.update(
        s=TableDefinition("s", "InnoDB", 1, (), (), refusal=SEQUENCE)
    )
    schema.mapped("s", TableMap("s", (), ()), AT)
    assert schema.name_of(Name("shop", "s")) is None
