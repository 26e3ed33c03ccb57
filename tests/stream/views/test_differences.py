"""A view without a source warns unless its query means the same in every database."""

from __future__ import annotations

import pytest

from aegis_cluster.schemas.catalog import SQLITE, Catalog, CatalogTable, Column
from aegis_cluster.stream.views.differences import differences_of
from aegis_cluster.stream.views.statements import view_of

COLUMNS = (
    Column("n", "integer"),
    Column("name", "text", collation="nocase"),
    Column("size", "enum", members=("small", "large")),
)


@pytest.mark.parametrize(
    ("query", "words"),
    [
        ("SELECT n + 1, count(*) FROM shop.t GROUP BY 1", None),
        ("SELECT n / 2 FROM shop.t", "/"),
        ("SELECT avg(n) FROM shop.t", "avg"),
        ("SELECT n::TEXT FROM shop.t", "casts"),
        ("SELECT n FROM shop.t WHERE name LIKE 'a'", "LIKE, name"),
        ("SELECT DISTINCT name FROM shop.t", "name"),
        ("SELECT n FROM shop.t WHERE size > 'small'", "size"),
        ("SELECT n FROM shop.t ORDER BY n LIMIT 1", "the order of nulls"),
    ],
)
def test_a_warning_names_the_construct(query, words):
    catalog = Catalog(SQLITE, (CatalogTable("", "t", COLUMNS),))
    warnings = differences_of(view_of("v", query, {}), {"shop": catalog})
    assert [f"database in {words}. " in warning for warning in warnings] == [True] * bool(words)
