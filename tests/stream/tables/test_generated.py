"""Generated pipelines equal the same SQL on their source, and show only what it has had."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from random import Random

import pytest

from aegis_cluster import Message
from aegis_cluster.stream import StreamProcessor, changes
from aegis_cluster.stream.common.reading import stored_offsets
from aegis_cluster.stream.runtime import commit_cycle, rebuild_work
from aegis_cluster.stream.runtime.feed_rows import FeedRows
from aegis_cluster.stream.tables import base, output
from aegis_cluster.stream.tables.consistency import ConsistencyTracker
from aegis_cluster.stream.tables.rebuild import Rebuild
from aegis_cluster.testing import TopologyTestDriver
from chaos.tables import queries, writes
from chaos.tables.simulation import CHANGES, simulate
from chaos.tables.trial import is_same
from tests.planted import assert_found, fails, replacing


def rows_of(database):
    found = {}
    for table in queries.COLUMNS:
        cursor = database.execute(f"SELECT * FROM {table}")
        names = [column[0] for column in cursor.description]
        found |= {(table, row[0]): dict(zip(names, row, strict=True)) for row in cursor}
    return found


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("partitions", [1, 3])
@pytest.mark.parametrize("seeds", [range(10), range(10, 80)], ids=str)
def test_pipelines_equal_sql_after_each_transaction(seeds, partitions, monkeypatch):
    monkeypatch.setattr(base, "STREAM_PAGE_ROWS", 3)
    for seed in seeds:
        with closing(sqlite3.connect(":memory:", isolation_level=None)) as database:
            compare(database, seed, partitions)


def compare(database, seed, partitions):
    rng, app, shown, before = Random(seed), StreamProcessor(None, "app"), {}, {}
    table, sql = queries.drawn(rng, lambda name: app.table(changes("shop", name)), 1 + seed % 3)
    table.sink(shown.__setitem__, with_key=True)
    driver = TopologyTestDriver(app, partitions=partitions)
    for statements in [writes.schema(rng), *(writes.transaction(rng) for _ in range(12))]:
        database.executescript(";".join(statements))
        now = rows_of(database)
        changed = [at for at in {**before, **now} if before.get(at) != now.get(at)]
        batch = [
            Message(
                f'{{"id":{key}}}', {"table": name, "op": "update", "after": now.get((name, key))}
            )
            for name, key in changed
        ]
        driver.pipe_many("shop", batch)
        before = now
        if rng.random() < 0.2:
            driver.crash()
        ours = {key: (row["a"], row["b"]) for key, row in shown.items() if row}
        assert is_same(ours, {k: (a, b) for k, a, b in database.execute(sql)}, sql), (seed, sql)


@pytest.mark.simulation
@pytest.mark.sampled
@pytest.mark.usefixtures("quiet")
@pytest.mark.parametrize(
    ("seed", "partitions", "nodes"), [(0, 1, 1), (1, 1, 3), (2, 1, 3), (3, 2, 1)]
)
def test_results_stay_right_through_kills(tmp_path, seed, partitions, nodes):
    simulate(seed, tmp_path, partitions=partitions, nodes=nodes)


@pytest.mark.release
@pytest.mark.usefixtures("quiet")
@pytest.mark.parametrize("mistake", [replacing(ConsistencyTracker, "is_at_point", True)])
def test_the_judge_finds_results_from_within_a_transaction(mistake, tmp_path_factory):
    def run():
        simulate(0, tmp_path_factory.mktemp("run"), nodes=1)

    assert_found(mistake, fails(run, match="never gave"))


@pytest.fixture
def long_rebuilds(monkeypatch):
    """A rebuild takes many commits, so that kills come between them."""
    monkeypatch.setattr(rebuild_work, "STREAM_PAGE_ROWS", 8)
    monkeypatch.setattr(commit_cycle, "STREAM_CYCLE_RECORDS_MAX", 16)


@pytest.mark.simulation
@pytest.mark.sampled
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("quiet", "long_rebuilds")
@pytest.mark.parametrize(
    ("seed", "partitions", "nodes", "changes"),
    [
        (4, 1, 1, ["deploy", "expire and reset"]),
        (5, 1, 1, CHANGES),
        (6, 1, 3, CHANGES),
        (7, 2, 1, CHANGES),
        (5, 2, 1, CHANGES),
        (6, 2, 1, CHANGES),
    ],
)
def test_results_stay_right_through_deployments_resets_and_expiry(
    tmp_path, seed, partitions, nodes, changes
):
    simulate(seed, tmp_path, partitions=partitions, nodes=nodes, changes=changes)


async def from_the_oldest(rows):
    return (await stored_offsets(rows._engine, rows._source)).start, 0


def results_show_during_a_rebuild(patch):
    patch.setattr(Rebuild, "holds_steps", False)
    patch.setattr(output, "is_final", lambda *_: False)


def a_gap_is_continued_across(patch):
    patch.setattr(FeedRows, "begin", from_the_oldest)


@pytest.mark.mistakes
@pytest.mark.sampled_mistakes
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("quiet", "long_rebuilds")
@pytest.mark.parametrize(
    ("mistake", "change"),
    [(results_show_during_a_rebuild, "deploy"), (a_gap_is_continued_across, "expire")],
)
def test_the_judge_finds_mistakes_of_a_rebuild(tmp_path_factory, mistake, change):
    def run():
        simulate(0, tmp_path_factory.mktemp("run"), nodes=1, changes=[change])

    assert_found(mistake, fails(run, match="never gave"))
