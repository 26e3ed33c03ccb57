"""A view within DuckDB's limit of memory, which counts its own blocks and not the process's."""

from __future__ import annotations

from contextlib import closing

import pytest

from aegis_cluster.limits import MIB
from aegis_cluster.stream.views import relations
from aegis_cluster.stream.views.inputs import TableInput
from aegis_cluster.stream.views.statements import view_of
from aegis_cluster.stream.views.values import InputColumn
from tests.stream.views.feeding import FedView

GROUP_ROWS = 2_048
ROWS = 170 * GROUP_ROWS
QUERY = "SELECT count(*) AS pairs FROM shop.a JOIN shop.b ON a.x = b.x"


def key_of(number):
    return f"{number:080d}"


def counts(fed):
    return [result.row["pairs"] for result in fed.refresh()[1] if result.weight > 0]


def test_a_sort_in_several_ranges_keeps_each_row(tmp_path, monkeypatch):
    monkeypatch.setattr("aegis_cluster.stream.views.sources.ROW_GROUP_SIZE", 10)
    monkeypatch.setattr(relations, "UNSORTED_ROWS", 0)
    keys = [-(2**63), 2**63 - 1, *range(-300, 300), *map(key_of, range(398))]
    table = TableInput((InputColumn("x", "INTEGER"),))
    with closing(FedView(view_of("v", QUERY, {}), [table, table], tmp_path / "v.duckdb")) as fed:
        fed.add(0, [(key, {"x": 1}) for key in keys])
        assert counts(fed) == [0]
        assert fed.database.needs_sorting
        fed.save()
        fed.add(1, [(0, {"x": 1})])
        assert counts(fed) == [1_000]


@pytest.mark.parametrize(
    ("keys", "needs_sorting"),
    [(range(400, 1_000), False), (range(399, 1_000), True), ([*range(400, 1_000), 999], True)],
)
def test_rows_in_the_order_of_their_keys_need_no_sort(keys, needs_sorting, tmp_path, monkeypatch):
    monkeypatch.setattr("aegis_cluster.stream.views.sources.ROW_GROUP_SIZE", 10)
    monkeypatch.setattr(relations, "UNSORTED_ROWS", 5)
    table = TableInput((InputColumn("x", "INTEGER"),))
    with closing(FedView(view_of("v", QUERY, {}), [table, table], tmp_path / "v.duckdb")) as fed:
        fed.add(0, [(key, {"x": key % 2}) for key in range(400)])
        fed.add(1, [(0, {"x": 1})])
        assert counts(fed) == [200]
        fed.add(0, [(key, {"x": key % 2}) for key in keys])
        assert counts(fed) == [500]
        fed.database.write()
        assert fed.tables[0].needs_sorting == needs_sorting
        fed.save()
        fed.add(0, [(1, None), (999, None)])
        assert counts(fed) == [498]


@pytest.mark.release
def test_a_table_with_deletions_all_over_it_is_sorted_again(tmp_path, monkeypatch):
    # Each group with a deletion holds the same memory, so small groups stand for a large table.
    monkeypatch.setattr("aegis_cluster.stream.views.database.ROW_GROUP_SIZE", GROUP_ROWS)
    table = TableInput((InputColumn("x", "INTEGER"),))
    view = view_of("v", QUERY, {})
    with closing(FedView(view, [table, table], tmp_path / "v.duckdb", 64 * MIB)) as fed:
        for first in range(0, ROWS, ROWS // 4):
            fed.add(0, [(key_of(n), {"x": n}) for n in range(first, first + ROWS // 4)])
            assert counts(fed) == ([] if first else [0])
        fed.save()

        monkeypatch.setattr(relations, "UNSORTED_ROWS", -ROWS)
        fed.add(0, [(key_of(n), None) for n in range(0, ROWS, 1_000)])
        fed.add(1, [(key_of(n), {"x": n}) for n in range(2_000)])
        assert counts(fed) == [1_998]
        assert fed.database.needs_sorting
        fed.save()
        fed.add(0, [(key_of(1), None)])
        assert counts(fed) == [1_997]
