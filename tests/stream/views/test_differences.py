"""A view without a source is refused where it differs from its database, and warns where it may."""

from __future__ import annotations

import pytest

from aegis_cluster.schemas.catalog import POSTGRES, SQLITE, Catalog, CatalogTable, Column
from aegis_cluster.stream.views.differences import differences_of, refusal_of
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


@pytest.mark.parametrize(
    ("connector", "query", "rounded", "words"),
    [
        (SQLITE, "SELECT avg(n), n // 2 FROM shop.t", [], None),
        (POSTGRES, "SELECT n / 2 FROM shop.t", ["price"], "division, the digits of price"),
        (POSTGRES, "SELECT n FROM shop.t WHERE name LIKE 'a'", [], None),
        (SQLITE, "SELECT n FROM shop.t WHERE name NOT LIKE 'a'", [], "LIKE, comparisons of name"),
    ],
)
def test_a_refusal_names_what_is_known_to_differ(connector, query, rounded, words):
    catalog = Catalog(connector, (CatalogTable("", "t", COLUMNS),))
    text = refusal_of(view_of("v", query, {}), catalog, rounded)
    assert f"database in {words}. " in text if words else not text
