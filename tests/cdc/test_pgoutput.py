"""Hand-made `pgoutput` messages are decoded: whole and streamed transactions, rollbacks and
malformed input."""

from __future__ import annotations

import json
import random
import struct
from decimal import Decimal
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import astuple

from aegis_cluster.cdc.envelope import EncodedChange, encode_row_key
from aegis_cluster.cdc.events import ChangeSource
from aegis_cluster.cdc.postgres import pgoutput
from aegis_cluster.cdc.postgres import reader as postgres
from aegis_cluster.cdc.postgres.rows import TableRows, TransactionFields, parse_copy_line
from aegis_cluster.cdc.postgres.snapshot import Window, XidSnapshot
from aegis_cluster.cdc.postgres.stream import ChangeStream
from aegis_cluster.cdc.postgres.table_reader import TableReader
from aegis_cluster.cdc.postgres.types import TypeTable
from aegis_cluster.errors import PeerViolation

INT, TEXT, NUMERIC = 23, 25, 1700


def values(*row: str | None) -> bytes:
    found = struct.pack(">H", len(row))
    for value in row:
        raw = b"" if value is None else value.encode()
        found += b"n" if value is None else b"t" + struct.pack(">I", len(raw)) + raw
    return found


def relation(oid: int = 7) -> bytes:
    columns = b"".join(
        struct.pack(">B", key) + name + b"\0" + struct.pack(">Ii", kind, -1)
        for key, name, kind in ((1, b"id", INT), (0, b"x", TEXT))
    )
    return b"R" + struct.pack(">I", oid) + b"public\0t\0d" + struct.pack(">H", 2) + columns


def begin(lsn: int, xid: int) -> bytes:
    return b"B" + struct.pack(">QqI", lsn, 0, xid)


def commit(lsn: int) -> bytes:
    return b"C" + struct.pack(">BQQq", 0, lsn, lsn + 8, 0)


def insert(*row: str | None, oid: int = 7) -> bytes:
    return b"I" + struct.pack(">I", oid) + b"N" + values(*row)


def streamed(xid: int, message: bytes) -> bytes:
    return message[:1] + struct.pack(">I", xid) + message[1:]


def stream_start(xid: int) -> bytes:
    return b"S" + struct.pack(">IB", xid, 1)


def stream_commit(xid: int, lsn: int) -> bytes:
    return b"c" + struct.pack(">IBQQq", xid, 0, lsn, lsn + 8, 0)


def stream_abort(xid: int, subxid: int) -> bytes:
    return b"A" + struct.pack(">II", xid, subxid)


def described(relation: pgoutput.Relation) -> TableRows:
    columns = [(column.name, column.type_oid) for column in relation.columns]
    source = ChangeSource("shop", relation.schema, relation.table, "postgresql")
    return TableRows("shop", source, columns, ("id",), frozenset({"id"}), TypeTable().converter)


def taken(*messages: bytes) -> list[EncodedChange]:
    stream = ChangeStream(described)
    for message in messages:
        stream.take_from([message], 100, 1 << 20)
        while stream.is_replaying:
            stream.replay(100, 1 << 20)
    stream.write()
    assert stream.is_between_transactions
    return stream.out


def rows(changes: list[EncodedChange]) -> list[tuple[Any, Any, bool]]:
    found = []
    for change in changes:
        value = json.loads(change.value)
        found.append((change.position, value["after"]["id"], value.get("last", False)))
    return found


def test_the_last_change_of_a_transaction_is_marked() -> None:
    changes = taken(
        begin(100, 5), relation(), insert("1", "a"), insert("2", None), commit(100),
        begin(200, 6), insert("3", 'q"\\\n'), commit(200),
    )  # fmt: skip
    assert rows(changes) == [((100, 0), 1, False), ((100, 1), 2, True), ((200, 0), 3, True)]
    assert json.loads(changes[2].value)["after"]["x"] == 'q"\\\n'
    assert [change.record_key for change in changes] == [b'{"id":1}', b'{"id":2}', b'{"id":3}']


def test_streamed_transactions_appear_only_after_their_commit() -> None:
    changes = taken(
        stream_start(5), streamed(5, relation()), streamed(5, insert("1", "a")), b"E",
        begin(100, 9), relation(), insert("50", "between"), commit(100),
        stream_start(6), streamed(6, relation()), streamed(6, insert("7", "undone")), b"E",
        stream_start(5), streamed(55, insert("2", "undone")), streamed(5, insert("3", "c")), b"E",
        stream_abort(6, 6), stream_abort(5, 55), stream_commit(5, 200),
    )  # fmt: skip
    assert rows(changes) == [((100, 0), 50, True), ((200, 0), 1, False), ((200, 1), 3, True)]
    assert json.loads(changes[1].value)["source"]["txId"] == "5"


def test_malformed_pgoutput_messages_are_refused() -> None:
    rng = random.Random(7)
    whole = [relation(), insert("1", "a"), begin(1, 2), stream_abort(5, 6)]
    for message in whole:
        for cut in range(1, len(message)):
            with pytest.raises(PeerViolation):
                assert pgoutput.decode(message[:cut]) is None
    for _ in range(2_000):
        noise = bytearray(rng.choice(whole))
        noise[rng.randrange(len(noise))] = rng.randrange(256)
        try:
            pgoutput.decode(bytes(noise))
        except PeerViolation:
            continue
    with pytest.raises(PeerViolation, match="not described"):
        taken(begin(1, 2), insert("1", "a"))


SAMPLES = {
    16: [b"t", b"f"], 17: [b"\\x", b"\\x00ff"], 20: [b"-1", b"7"], 114: [b"1", b'{"a": 1}'],
    25: [b"t", b"", b"nun", "é".encode(), b'"\\\t\x01', b"t" * 116, b"x" * 0x7400, b"\xff", "u"],
    701: [b"1", b"0.1", b"1e+20", b"NaN"], 1082: [b"2024-02-29", b"infinity"],
    1114: [b"2024-01-01 00:00:00", b"2024-01-01 00:00:00.5", b"0044-03-15 12:00:00 BC",
           b"12024-01-01 00:00:00", b"infinity"],
    1184: [b"2024-01-01 00:00:00+00", b"2024-01-01 00:00:00.12+00", b"0044-03-15 12:00:00+00 BC",
           b"2024-01-01 00:00:00.123456+00", b"12024-01-01 00:00:00+00", b"-infinity"],
    1700: [b"1.50", b"10.0000001", b"0.0000000001", b"NaN"], 1007: [b"{1,NULL}"],
    2950: [b"a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"],
}  # fmt: skip
"""Texts by type. "u" is a value that was not sent, and "n" a null."""


def random_messages(rng: random.Random) -> list[bytes]:
    messages = []
    for lsn in range(1, 9):
        messages.append(begin(lsn, lsn))
        if lsn in (1, 5):
            kinds = [rng.choice([20, 1700, 2950]), *rng.choices(list(SAMPLES), k=rng.randrange(4))]
            pools = [SAMPLES[kinds[0]], *(rng.choices([*SAMPLES[k], "n"], k=3) for k in kinds[1:])]
            names = zip((b"id", b"%a", b'"', b"c"), kinds, strict=False)
            columns = (b"\0%b\0" % name + struct.pack(">Ii", kind, -1) for name, kind in names)
            messages.append(b"R\0\0\0\7public\0t\0d\0%c" % len(kinds) + b"".join(columns))
        for shape in rng.choices([b"IN", b"UN", b"UON", b"UKN", b"DK", b"DO"], k=rng.randrange(30)):
            message = shape[:1] + b"\0\0\0\7"
            for half in shape[1:]:
                message += struct.pack(">BH", half, len(kinds)) + b"".join(
                    value.encode()
                    if isinstance(value, str)
                    else b"t" + len(value).to_bytes(4) + value
                    for value in map(rng.choice, pools)
                )
            messages.append(message)
        messages.append(commit(lsn))
    return messages


def test_rows_that_are_written_together_equal_those_written_alone(monkeypatch) -> None:
    monkeypatch.setattr("time.time_ns", lambda: 10**18)
    for seed in range(80):
        messages = random_messages(random.Random(seed))
        together = list(map(astuple, taken(*messages)))
        with monkeypatch.context() as patch:
            patch.setattr(ChangeStream, "_run", lambda *_, **__: None)
            assert together == list(map(astuple, taken(*messages))), seed


def test_usual_rows_are_not_written_alone(monkeypatch) -> None:
    monkeypatch.delattr(TableRows, "change")
    inserts = [insert("1", text) for text in ("n", None, "", '"', "x" * 70_000, "t")]
    assert len(taken(begin(1, 2), relation(), *inserts, commit(1))) == 6


def test_a_cut_row_among_others_is_refused() -> None:
    whole = insert("1", "ab")
    for cut in range(1, len(whole)):
        with pytest.raises(PeerViolation):
            taken(begin(1, 2), relation(), *[whole] * 5, whole[:cut], whole, commit(1))


def test_names_may_contain_any_characters() -> None:
    name = '100% "%b" %(x)s é'
    source, moment = ChangeSource(name, name, name, "postgresql"), TransactionFields(1, 2, "3")
    columns = [("before", INT), (name, NUMERIC), ("after", INT)]
    key = (name, "before")
    table = TableRows(name, source, columns, key, frozenset(key), TypeTable().converter)
    row = [b"1", b"2.5", None]
    for before, after in ((None, row), (row, None), (row, row)):
        for key_only in (False, True):
            fast = table.change("u", (1, 0), moment, before, after, key_only=key_only)
            slow = table._slowly(
                "u", (1, 0), moment, before, after, key_only=key_only, key=fast.record_key
            )
            assert json.loads(fast.value) == json.loads(slow.value)
            assert fast.record_key == encode_row_key({name: Decimal("2.5"), "before": 1})


def test_the_fast_row_encoder_agrees_with_the_slow_one() -> None:
    types = TypeTable()
    samples: dict[int, list[str]] = {
        16: ["t", "f"], 17: ["\\x", "\\x00ff"], 20: ["-1"], 25: ["", 'é"\\\t\x01'],
        114: ['{"a": 1}'],
        701: ["1", "0.1", "1e+20", "NaN", "-Infinity", "-0"], 1082: ["2024-02-29", "infinity"],
        1114: ["2024-01-01 00:00:00", "2024-01-01 00:00:00.5", "0044-03-15 12:00:00 BC"],
        1184: ["2024-01-01 00:00:00+00", "2024-01-01 00:00:00.123456+00", "infinity"],
        1700: ["1.50", "0", "0.0000000001", "NaN", "100000000000000000000.5"],
        2950: ["a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"], 1007: ["{1,NULL}"], 1083: ["24:00:00"],
    }  # fmt: skip
    source, moment = ChangeSource("shop", "public", "t", "postgresql"), TransactionFields(1, 2, "3")
    for oid, texts in samples.items():
        table = TableRows("shop", source, [("v", oid)], ("v",), frozenset({"v"}), types.converter)
        for text in texts:
            fast = table.change("c", (1, 0), moment, None, [text.encode()])
            slow = table._slowly(
                "c", (1, 0), moment, None, [text.encode()], key_only=False, key=fast.record_key
            )
            first, other = json.loads(fast.value), json.loads(slow.value)
            assert first | {"ts_ms": 0} == other | {"ts_ms": 0}, (oid, text)
            key = {"v": types.converter(oid)(text)}
            assert fast.record_key == encode_row_key(key), (oid, text)


def test_lines_of_a_copy_are_parsed() -> None:
    assert parse_copy_line(b"1\t\\N\ta\\tb\\\\n\\n\t") == [b"1", None, b"a\tb\\n\n", b""]


def test_a_postgres_snapshot_knows_which_transactions_it_sees() -> None:
    seen = XidSnapshot.parse(f"{2**32 + 5}:{2**32 + 9}:{2**32 + 5},{2**32 + 7}")
    assert [seen.sees(xid) for xid in (4, 5, 6, 7, 8, 9, 2**32 - 1)] == [
        True, False, True, False, True, False, True,
    ]  # fmt: skip
    assert seen.misses([3, 7])
    assert not seen.misses([3, 6])
    assert XidSnapshot.parse("9:9:").misses([9]), "the newest commit waits for a standby"
    assert not XidSnapshot.parse("9:9:").misses([8, 2**30])
    window = Window(1, seen, keyless=False)
    assert window.passes(b"a", 6, is_whole=False)
    assert not window.is_newer(b"a")
    assert window.passes(b"a", 9, is_whole=True)
    assert window.is_newer(b"a")
    assert not window.is_torn
    window.passes(b"b", 9, is_whole=False)
    assert window.is_torn
    assert not Window(1, seen, keyless=True).passes(None, 6, is_whole=True)


class BusySlot:
    """This slot has its next messages after each pause of its reader.

    Each part begins with how late, in milliseconds after its commit, the server has sent the last
    message.
    """

    is_awaited = False

    def __init__(self, *parts: tuple[int, list[bytes]]) -> None:
        self._parts = list(parts)
        self.pauses: list[float] = []
        self._arrive()

    def _arrive(self) -> None:
        late, self._there = self._parts.pop(0) if self._parts else (0, [])
        self.sent_ms = pgoutput.EPOCH_MS + late

    def sleep(self, seconds: float) -> None:
        self.pauses.append(seconds)
        self._arrive()

    def read(self):
        while self._there:
            yield self._there.pop(0)

    def wait(self, _seconds: float) -> bool:
        return False


@pytest.mark.parametrize(
    ("late", "pauses"),
    [
        ([0, 90, 40, 1], [0.2, postgres.CATCH_UP_S, postgres.CATCH_UP_S]),
        ([9000, 8000, 7000, 1], 3 * [postgres.CATCH_UP_S]),
    ],
    ids=["since the pause", "for long"],
)
def test_a_reader_makes_only_short_pauses_while_the_server_sends_late(
    late: list[int], pauses: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a busy server gets further ahead of its reader with every pause."""
    parts = [[begin(lsn, 5), insert("1", "a"), commit(lsn)] for lsn in (1, 2, 3, 4)]
    parts[0].insert(0, relation())
    slot = BusySlot(*zip(late, parts, strict=True))
    monkeypatch.setattr("time.sleep", slot.sleep)
    reader = SimpleNamespace(
        _stream=ChangeStream(described), _output=SimpleNamespace(batches=[]),
        _rows_max=100, is_busy=False, _is_mark_due=lambda _: False,
        _pace=SimpleNamespace(gather_s=0.2, read=lambda _: None),
    )  # fmt: skip
    found = postgres.PostgresReader._streamed(reader, slot)
    assert [change.position[0] for change in found] == [1, 2, 3, 4]
    assert slot.pauses == pauses


def test_a_server_that_is_late_all_the_time_does_not_hold_back_what_is_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    parts = [(9000, [begin(lsn, 5), insert("1", "a"), commit(lsn)]) for lsn in range(1, 2_000)]
    parts[0][1].insert(0, relation())
    slot = BusySlot(*parts)
    monkeypatch.setattr("time.sleep", slot.sleep)
    monkeypatch.setattr("aegis_cluster.host.system.monotonic", lambda: sum(slot.pauses))
    reader = SimpleNamespace(
        _stream=ChangeStream(described), _output=SimpleNamespace(batches=[]),
        _rows_max=10_000, is_busy=False, _is_mark_due=lambda _: False,
        _pace=SimpleNamespace(gather_s=0.2, read=lambda _: None),
    )  # fmt: skip
    found = postgres.PostgresReader._streamed(reader, slot)
    assert sum(slot.pauses) == pytest.approx(0.25, abs=0.01)
    assert len(found) == len(slot.pauses) + 1


def test_a_reader_holds_back_only_changes_of_an_open_transaction() -> None:
    """The end of a complete transaction is confirmed to the server with the next batch."""
    reader = SimpleNamespace(
        _stream=ChangeStream(described), _output=SimpleNamespace(batches=[True]),
        _rows_max=100, is_busy=True,
        _is_mark_due=lambda _: False, _pace=SimpleNamespace(read=lambda _: None),
    )  # fmt: skip

    def read(*messages: bytes) -> list[tuple[Any, Any, bool]]:
        return rows(postgres.PostgresReader._streamed(reader, BusySlot((0, [*messages]))))

    assert read(begin(1, 5), relation(), insert("1", "a"), commit(1), begin(2, 6)) == [
        ((1, 0), 1, True)
    ]
    assert read(insert("2", "b"), insert("3", "c")) == [((2, 0), 2, False)]
    assert read(commit(2)) == [((2, 1), 3, True)]


def test_a_large_streamed_transaction_is_returned_in_small_parts() -> None:
    """It may be larger than the memory."""
    reader = SimpleNamespace(
        _stream=ChangeStream(described), _output=SimpleNamespace(batches=[True]),
        _rows_max=100, is_busy=True,
        _is_mark_due=lambda _: False, _pace=SimpleNamespace(read=lambda _: None),
    )  # fmt: skip
    large = [streamed(5, insert(str(number), "x" * 400_000)) for number in range(10)]
    slot = BusySlot((0, [stream_start(5), streamed(5, relation()), *large, b"E"]))
    while slot._there:
        assert postgres.PostgresReader._streamed(reader, slot) == []
    slot._there.append(stream_commit(5, 200))
    parts = [len(postgres.PostgresReader._streamed(reader, slot)) for _ in range(5)]
    assert sum(parts) == 10
    assert max(parts) <= 3


def test_large_rows_of_a_table_without_a_key_are_returned_in_small_parts() -> None:
    lines = SimpleNamespace(rows=[b"x" * 300_000] * 100, is_too_much=False)
    reader: Any = TableReader.__new__(TableReader)
    reader._ask, reader._lines = (lambda *_: [(8192,)]), (lambda *_: lines)
    reader._rows_max, reader.rows_next = 2_000, 200
    table = SimpleNamespace(oid=1, rows=SimpleNamespace(overhead=400))
    parts = [len(part) for part in reader.pages(table)]
    assert sum(parts) == 100
    assert max(parts) <= 4
