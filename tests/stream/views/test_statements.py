"""What the text of a view, or a file of views, says without any database."""

from __future__ import annotations

import pytest

from aegis_cluster.errors import ConfigError, Misuse
from aegis_cluster.schemas.catalog import POSTGRES, Catalog, CatalogTable
from aegis_cluster.stream import StreamProcessor
from aegis_cluster.stream.tables.planner import with_repartitions
from aegis_cluster.stream.tables.shapes import Shapes
from aegis_cluster.stream.views.files import definitions_in
from aegis_cluster.testing import TopologyTestDriver


def views_in(text):
    return {view.name.name: view.query for view in definitions_in(text)}


def view(query, **options):
    return StreamProcessor(None, "app").sql(query, name="v", **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "key"),
    [
        ("SELECT t.a, b + 1 AS c, count(*) FROM s.t GROUP BY a, b + 1", ("a", "c")),
        ("SELECT sum(x), a AS c FROM s.t GROUP BY 2", ("c",)),
        ("SELECT a, b % 2 AS c, sum(x) FROM s.t GROUP BY ALL", ("a", "c")),
        ("SELECT DISTINCT ON (a) a, b FROM s.t", ("a",)),
        ("SELECT t.id, count(*) FROM s.t, s.u GROUP BY t.id, u.id", ("_row",)),
        ("SELECT a, count(*) FROM s.t GROUP BY ROLLUP (a)", ("_row",)),
        ("SELECT a, unnest(list(b)) FROM s.t GROUP BY a", ("_row",)),
        ("SELECT a FROM s.t", ("_row",)),
        ("SELECT A, lower(b) AS c FROM s.t GROUP BY t.a, C", ("A", "c")),
        ("SELECT t.id, u.id FROM s.t, s.u GROUP BY 1, 2", ("_row",)),
        ("SELECT a % 2 AS a FROM s.t GROUP BY a", ("_row",)),
        ("SELECT sum(b) AS a FROM s.t GROUP BY a", ("_row",)),
    ],
)
def test_the_key_is_what_it_groups_by_if_it_selects_that(query, key):
    assert view(query).key_names == key


@pytest.mark.slow
@pytest.mark.parametrize(
    ("query", "words"),
    [
        ("SELECT a,, b FROM s.t", "not valid SQL"),
        ("DELETE FROM s.t", "Give one query"),
        ("DESCRIBE s.t", "is no SELECT"),
        ("SELECT 1", "reads no table"),
        ("FROM s.t WHERE a > now()", r"uses now\(\).*refresh="),
        ("FROM s.t WHERE a > current_date - 30", "uses current_date"),
        ("SELECT age(a) FROM s.t", "uses age"),
        ("SELECT random() FROM s.t", "uses random"),
        ("FROM s.t USING SAMPLE 3", "uses a sample"),
        ("FROM s.t, read_csv('x.csv')", r"reads read_csv\(\)"),
        ("FROM s.t WHERE a = ?", "has a parameter"),
        pytest.param(f"SELECT {'a + ' * 400} 1 FROM s.t", "nested too deeply", id="deep"),
        (None, "a SELECT, as text"),
    ],
)
def test_what_no_view_can_be_is_refused_at_once(query, words):
    with pytest.raises(ConfigError, match=words):
        view(query)


@pytest.mark.slow
def test_the_test_driver_says_how_to_test_a_view():
    with pytest.raises(Misuse, match="a CDCEngine on a SQLite file"):
        TopologyTestDriver(view("FROM s.t").sink("out"))


def test_a_file_is_split_outside_of_its_texts_and_comments():
    text = """-- Größe; first
        CREATE MATERIALIZED VIEW one AS SELECT ';é' AS "a;b" FROM t; ;
        create /* ; */ or replace materialized view if not exists "two-2" as
        (SELECT $$;$$ FROM one) WITH DATA; /* the end */ -- of it"""
    assert views_in(text) == {
        "one": """SELECT ';é' AS "a;b" FROM t""",
        "two-2": "(SELECT $$;$$ FROM one)",
    }


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("-- nothing", "has no CREATE"),
        ("\nCREATE MATERIALISED VIEW v AS FROM t", "line 2 is no CREATE MATERIALIZED VIEW"),
        (
            "CREATE MATERIALIZED VIEW v AS FROM t; /* open\nCREATE MATERIALIZED VIEW w AS FROM t;",
            "from line 1 on has no end",
        ),
        ("CREATE MATERIALIZED VIEW v AS", "line 1 is no"),
        ("CREATE\xa0MATERIALIZED VIEW v AS FROM t", "line 1 has a no-break space"),
        ("CREATE MATERIALIZED VIEW v AS FROM t;\n" * 2, "line 2 creates v again"),
    ],
)
def test_a_wrong_file_names_its_line(text, words):
    with pytest.raises(ConfigError, match=words):
        views_in(text)


def test_a_table_that_the_feed_lacks_gives_its_reason_and_no_syntax_error():
    app, counts = StreamProcessor(None, "app"), {"shop": 1}
    app.sql("SELECT * FROM shop.log", name="v")
    catalog = Catalog(POSTGRES, (CatalogTable("public", "log", obstacle="has no primary key"),))
    (refusal,) = Shapes(with_repartitions(app.topology, counts), {"shop": catalog}, counts).refusals
    assert "has no primary key" in refusal.text
