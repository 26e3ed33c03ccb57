"""A view in DuckDB's dialect warns of a construct for exactly the databases that differ in it."""

from __future__ import annotations

import pytest

from aegis_cluster.schemas.catalog import MYSQL, POSTGRES, SQLITE, Catalog, CatalogTable, Column
from aegis_cluster.stream.views.differences import differences_of
from aegis_cluster.stream.views.statements import view_of

ALL = (POSTGRES, MYSQL, SQLITE)
COLUMNS = (
    Column("n", "integer"),
    Column("name", "text", collation="nocase"),
    Column("size", "enum", members=("small", "large")),
)


@pytest.mark.parametrize(
    ("query", "words", "differing"),
    [
        ("SELECT n + 1, name, size FROM shop.t", "", ()),
        ("SELECT n / 2 FROM shop.t", "it gives a float", ALL),
        ("SELECT avg(n) FROM shop.t", "avg()", (POSTGRES, MYSQL)),
        ("SELECT n::TEXT FROM shop.t", "a cast to text", ALL),
        ("SELECT n FROM shop.t WHERE name = 'a'", "collation nocase", (MYSQL, SQLITE)),
        ("SELECT DISTINCT name FROM shop.t", "collation nocase", (MYSQL, SQLITE)),
        ("SELECT max(name) FROM shop.t", "collation nocase", ALL),
        ("SELECT n FROM shop.t WHERE size = 'small'", "", ()),
        ("SELECT n FROM shop.t WHERE size > 'small'", "the enum size", ALL),
        ("SELECT n FROM shop.t ORDER BY n LIMIT 1", "nulls come last", (MYSQL, SQLITE)),
        ("SELECT n FROM shop.t ORDER BY n DESC LIMIT 1", "nulls come last", (POSTGRES,)),
        ("SELECT n AS Total FROM shop.t", "keeps its capitals", (POSTGRES,)),
    ],
)
def test_a_warning_names_the_construct(query, words, differing):
    view = view_of("v", query, {})
    for connector in ALL:
        catalog = Catalog(connector, (CatalogTable("", "t", COLUMNS),))
        warnings = differences_of(view, {"shop": catalog})
        assert bool(warnings) == (connector in differing), (connector, warnings)
        assert all(words in warning for warning in warnings)
