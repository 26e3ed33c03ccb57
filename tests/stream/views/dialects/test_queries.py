"""A translated query has the real database's rows after each commit."""

from __future__ import annotations

import re
from contextlib import ExitStack
from random import Random

import pytest

from aegis_cluster.errors import ConfigError, SourceError
from aegis_cluster.stream.views.dialects.postgres.aggregates import AGGREGATES
from chaos.cdc.databases import run
from tests.needs import needs_postgres
from tests.stream.views.dialects import values
from tests.stream.views.dialects.judging import GENERATED, feed_rows, followed, plan_of
from tests.stream.views.dialects.queries import TypedQueries, transaction

pytestmark = pytest.mark.slow
JSON = ("json", "jsonb")


def with_tables(address, kind):
    if kind == "postgres":
        run(address, "CREATE TYPE mood AS ENUM ('low', 'medium', 'high')")
    for table in "ab":
        values.create_table(address, values.DIALECTS[kind], table, 1)
    return address


def follow(address, kind, queries, rng, commits=4):
    """Return how many comparisons have been made with each query that is translated."""
    checks = {}
    with ExitStack() as opened:
        views = {}
        for query in queries:
            try:
                view = opened.enter_context(followed(address, query))
            except ConfigError:  # the source refuses it too
                continue
            if view.plan.view is not None:
                views[query] = view
        for commit in range(commits):
            edges = 0.5 * (commit == commits - 1)
            run(address, *transaction(values.DIALECTS[kind], rng, 3 if commit else 30, edges))
            tables = {name: feed_rows(address, name) for name in "ab"}
            for query, view in [*views.items()]:
                try:
                    checks[query] = checks.get(query, 0) + view.check(tables)
                except SourceError:  # it may fail at a value that the result does not need
                    del views[query]
    return checks


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("kind", GENERATED)
def test_generated_queries(new_database, kind, seed):
    rng = Random(seed)
    queries = [TypedQueries(kind, rng).query() for _ in range(30 if seed else 6)]
    checks = follow(with_tables(new_database(kind), kind), kind, queries, rng)
    assert sum(map(bool, checks.values())) >= len(queries) // 3


@needs_postgres()
def test_each_aggregate_of_postgres(new_database):
    calls = {
        "count()": "count(*)",
        "count(any)": "count(numeric_0)",
        "string_agg(text,text)": "string_agg(text_0, ',' ORDER BY anyenum_0 DESC, id)",
        "array_agg(anynonarray)": "array_agg(int4_0 ORDER BY text_0, id)",
        **{f"{kind}_agg(anyelement)": f"{kind}_agg(text_0 ORDER BY id)" for kind in JSON},
        **{
            f"{kind}_object_agg(any,any)": f"{kind}_object_agg(id % 2, money_0 ORDER BY id)"
            for kind in JSON
        },
        # Equal values may be written differently, and the order of the rows decides then.
        **{
            f"{name}(interval)": f"extract(epoch FROM {name}(interval_0)) > 1"
            for name in ("min", "max")
        },
    }
    results = [
        f"{calls.get(name, name.replace(')', '_0)'))} AS v{at}"
        for at, name in enumerate(AGGREGATES)
    ]
    queries = [
        f"SELECT id % 3 AS k, {', '.join(results[first::3])} FROM a GROUP BY 1"
        for first in range(3)
    ]
    checks = follow(
        with_tables(new_database("postgres"), "postgres"), "postgres", queries, Random(1)
    )
    assert [checks[query] >= 3 for query in queries] == [True] * 3


@needs_postgres()
def test_the_mean_of_nulls_stays_incremental(new_database):
    query = "SELECT id % 3 AS k, avg(nullif(id, id)) AS mean FROM a GROUP BY 1"
    address = with_tables(new_database("postgres"), "postgres")
    assert follow(address, "postgres", [query], Random(1))[query]


@needs_postgres()
def test_a_user_who_may_create_nothing_gets_the_same_translation(new_database):
    address = with_tables(new_database("postgres"), "postgres")
    name = re.search(r"shop\d+", address)[0]
    query = "SELECT text_0 || 'é b' AS k, avg(money_0) FROM a GROUP BY 1"
    wanted = plan_of(address, query).view.queries
    run(address, f"CREATE USER {name}; ALTER TABLE a OWNER TO {name}")
    run(address, f"REVOKE TEMPORARY ON DATABASE {name} FROM PUBLIC")
    assert plan_of(address.replace("postgres@", f"{name}@"), query).view.queries == wanted
