"""A confined query has only topics."""

from types import SimpleNamespace

import pytest

from aegis_cluster.errors import Misuse, QueryFailed, TopicNotFound
from aegis_cluster.query import sql


def no_topic(name):
    raise TopicNotFound(name)


def ask(query, **more):
    source = SimpleNamespace(topic=no_topic, names=list)
    return sql.run_query(source, query, None, lambda result: result.read_all(), **more)[0]


@pytest.mark.parametrize(
    "query",
    [
        "FROM read_text('{file}')",
        "FROM '{file}'",
        "SELECT (SELECT count(*) FROM range(1), LATERAL sniff_csv('{file}'))",
        "FROM glob('{file}')",
        "DESCRIBE FROM query('FROM ''{file}''')",
    ],
)
def test_a_file_is_kept_away_by_the_list_of_functions_and_by_duckdb(tmp_path, monkeypatch, query):
    (file := tmp_path / "own.csv").write_text("a\n1\n")
    query = query.format(file=file)
    assert len(ask(query)) == 1
    with pytest.raises((Misuse, QueryFailed), match=r"reads only topics|disabled"):
        ask(query, confined_to=2**28)
    monkeypatch.setattr(
        sql, "_PURE_FUNCTIONS", {"read_text", "range", "sniff_csv", "glob", "query"}
    )
    with pytest.raises(QueryFailed, match="disabled"):
        ask(query, confined_to=2**28)


def test_it_computes_and_its_settings_are_locked():
    names = ("lock_configuration", "autoload_known_extensions", "temp_directory")
    query = f"SELECT {', '.join(f'current_setting({name!r})' for name in names)} FROM range(1)"
    assert [column[0].as_py() for column in ask(query, confined_to=2**28)] == [True, False, ""]
    for statement in ("LOAD json", "SET threads = 9", "COPY (SELECT 1) TO 'x'", "ATTACH 'x'"):
        with pytest.raises(Misuse, match="one query"):
            ask(statement, confined_to=2**28)
