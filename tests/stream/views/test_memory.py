"""A view within DuckDB's limit of memory, which counts its own blocks and not the process's."""

from __future__ import annotations

from contextlib import closing

import pytest

from aegis_cluster.limits import MIB
from aegis_cluster.stream.views import relations
from aegis_cluster.stream.views.database import ViewDatabase
from aegis_cluster.stream.views.inputs import TableInput
from aegis_cluster.stream.views.statements import view_of
from aegis_cluster.stream.views.values import Incoming
from aegis_cluster.wire.values import pack

GROUP_ROWS = 2_048
ROWS = 170 * GROUP_ROWS
QUERY = "SELECT count(*) AS pairs FROM shop.a JOIN shop.b ON a.x = b.x"


def key_of(number):
    return b"%080d" % number


def counts(database):
    _, pages = database.refresh()
    return [result.row["pairs"] for page in pages for result in page if result.weight > 0]


@pytest.mark.slow
def test_a_table_with_deletions_all_over_it_is_sorted_again(tmp_path, monkeypatch):
    # Each group with a deletion holds the same memory, so small groups stand for a large table.
    monkeypatch.setattr("aegis_cluster.stream.views.database.GROUP_ROWS", GROUP_ROWS)
    table = TableInput((Incoming("x", "INTEGER"),))
    view = view_of("v", QUERY, {})
    with closing(ViewDatabase(view, [table, table], tmp_path, 64 * MIB)) as database:
        for first in range(0, ROWS, GROUP_ROWS):
            database.load(0, {key_of(n): {"x": n} for n in range(first, first + GROUP_ROWS)})
        assert counts(database) == [0]

        monkeypatch.setattr(relations, "UNSORTED_ROWS", -ROWS)
        database.add(0, [(key_of(n), pack({"x": n}), None) for n in range(0, ROWS, 1_000)])
        database.add(1, [(key_of(n), None, {"x": n}) for n in range(2_000)])
        assert counts(database) == [1_998]
