"""The fold of a change feed shows lost, repeated and wrong changes in feeds written by hand."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from aegis_cluster.cdc import ChangeSource, Delete, Insert, Position, Truncate, Update
from chaos.cdc.feed_tables import FeedTables, difference, row_text

NOW = datetime(2030, 1, 1, tzinfo=UTC)


def common(position: int, key: Any = None, **more: Any) -> dict[str, Any]:
    found = {"source": ChangeSource("shop", "", "t"), "position": Position(position, 0)}
    return {**found, "timestamp": NOW, "key": key, **more}


def tables_of(*changes: Any, once: frozenset[str] = frozenset()) -> FeedTables:
    feed_tables = FeedTables(once)
    for change in changes:
        feed_tables.add(change)
    return feed_tables


ROW, OTHER = {"id": 1, "x": 1}, {"id": 1, "x": 2}
INSERT = Insert(new_row=ROW, **common(1, {"id": 1}))
UPDATE = Update(new_row=OTHER, **common(2, {"id": 1}))


def test_rows_with_a_key_are_replaced_and_rows_without_one_are_counted() -> None:
    assert tables_of(INSERT, UPDATE).tables() == {"t": {row_text(OTHER): 1}}
    assert tables_of(INSERT, Delete(**common(2, {"id": 1}))).tables() == {}
    assert tables_of(INSERT, Truncate(**common(2))).tables() == {}
    twice = tables_of(*(Insert(new_row=ROW, **common(n)) for n in (1, 2)))
    assert twice.tables() == {"t": {row_text(ROW): 2}}
    twice.add(Delete(old_row=ROW, **common(3)))
    assert twice.tables() == {"t": {row_text(ROW): 1}}


def test_a_lost_change_is_a_difference() -> None:
    database = tables_of(INSERT, UPDATE).tables()
    assert difference(database, database) == []
    (said,) = difference(tables_of(INSERT).tables(), database)
    assert said.startswith("t: 1 rows too many and 1 missing")
    assert difference({}, database)


def test_equal_numbers_of_different_types_are_different_values() -> None:
    assert row_text({"x": 1}) != row_text({"x": 1.0}) != row_text({"x": True})


def test_a_repeated_change_is_a_problem() -> None:
    assert not tables_of(INSERT, UPDATE).problems
    assert tables_of(INSERT, INSERT).problems
    assert tables_of(UPDATE, INSERT).problems
    by = [Update(new_row=ROW, **common(n, {"id": 1}, transaction_id="7")) for n in (1, 2)]
    assert tables_of(*by, once=frozenset({"t"})).problems
