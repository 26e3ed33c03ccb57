"""Generated runs end with a feed that equals the tables, and their judge notices if not."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from aegis_cluster.cdc import Delete, Insert, SQLiteSource
from aegis_cluster.cdc.events import ChangeSource, Position
from aegis_cluster.cdc.postgres.system_catalog import SystemCatalog
from aegis_cluster.errors import SourceError
from chaos.cdc.feed_tables import FeedTables
from chaos.cdc.generated.comparison import differences
from chaos.cdc.generated.servers import Servers
from chaos.cdc.generated.statements import Contents
from chaos.cdc.generated.trial import Ending, run_seed
from tests.chaos import cdc_mistakes as planted
from tests.needs import needs_mariadb, needs_mysql, needs_postgres
from tests.planted import assert_found

pytestmark = pytest.mark.timeout(300)


def feed_tables_of(*changes):
    feed_tables = FeedTables(with_schemas=True)
    for number, (kind, row) in enumerate(changes):
        half = {"new_row" if kind is Insert else "old_row": row}
        source, now = ChangeSource("store", "public", "t"), datetime.now(UTC)
        key = {"id": row["id"]}
        feed_tables.add(
            kind(source=source, position=Position(number, 0), timestamp=now, key=key, **half)
        )
    return feed_tables


def test_the_keys_of_changed_missing_and_extra_rows_are_named():
    feed_tables = feed_tables_of(
        *((Insert, {"id": n, "v": 1}) for n in (1, 2, 3, 5)), (Delete, {"id": 5})
    )
    rows = [{"id": 1, "v": 1}, {"id": 2, "v": 1.0}, {"id": 4, "v": 1}]
    assert differences(feed_tables, {"public.t": Contents(["id", "v"], rows)}) == {
        "public.t": [
            "key id=2: only the feed has id=2, v=1",
            "key id=3: only the feed has id=3, v=1",
            "key id=2: only the table has id=2, v=1.0",
            "key id=4: only the table has id=4, v=1",
        ]
    }


def test_rows_of_a_dropped_table_and_values_of_a_dropped_column_differ():
    feed_tables = feed_tables_of((Insert, {"id": 1, "gone": 1}))
    table = Contents(["id", "new"], [{"id": 1, "new": None}])
    assert differences(feed_tables, {})
    assert not differences(feed_tables, {"public.t": table})
    assert differences(feed_tables, {"public.t": table._replace(has_exact_columns=True)})


@pytest.mark.parametrize(
    ("error", "ending"),
    [(SourceError("No."), Ending.NEEDLESS_STOP), (ValueError("No."), Ending.CRASH)],
)
def test_a_connector_cannot_pass_by_stopping(error, ending, monkeypatch):
    async def read(_):
        raise error

    monkeypatch.setattr(SQLiteSource, "read", read)
    with Servers("sqlite") as servers:
        report = run_seed(servers, 1)
    assert report.ending is ending
    assert "seed 1" in report.describe()
    assert "CREATE TABLE" in report.describe()


@pytest.fixture(scope="module")
def servers():
    """The servers of each kind, which start when a test needs them."""
    with Servers("mariadb") as mariadb, Servers("mysql") as mysql, Servers("postgres") as postgres:
        yield {
            "mariadb": mariadb,
            "mysql": mysql,
            "postgres": postgres,
            "sqlite": Servers("sqlite"),
        }


NEEDS = {
    "mariadb": needs_mariadb, "mysql": needs_mysql(), "postgres": needs_postgres(18), "sqlite": (),
}  # fmt: skip
RUNS = {"mariadb": (0, 10), "mysql": (121, 124), "postgres": (1, 3), "sqlite": (0,)}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "seed"),
    [pytest.param(kind, seed, marks=NEEDS[kind]) for kind, seeds in RUNS.items() for seed in seeds],
)
def test_the_feed_equals_the_tables(servers, kind, seed):
    report = run_seed(servers[kind], seed)
    assert report.ending.is_right, report.describe()
    assert report.changes > 0


@needs_postgres(18)
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(4))
def test_no_replica_identity_keeps_the_application_from_writing(servers, seed):
    report = run_seed(servers["postgres"], seed, ["generated", "identities", "no-keys"])
    assert report.ending.is_right, report.describe()


@needs_postgres(18)
def test_a_publication_that_blocks_writes_is_found(servers, monkeypatch):
    monkeypatch.setattr(SystemCatalog, "_needs_generated", lambda *_: False)
    monkeypatch.setattr("aegis_cluster.cdc.postgres.publication.Publication.repair", lambda _: [])
    monkeypatch.setattr("chaos.cdc.generated.trial.REPAIR_S", 0.0)  # no repair will come
    report = run_seed(servers["postgres"], 2, ["generated", "no-keys"])
    assert report.ending is Ending.HARM, report.describe()


MISTAKES = [
    (planted.a_commit_in_one_phase_waits_for_a_second, "mysql", "xa", 0),
    (planted.foreign_keys_are_not_followed, "mariadb", "cascades", 0),
    (planted.only_statements_that_begin_plainly_are_read, "mariadb", "spelling", 0),
    (planted.an_exchanged_partition_leaves_the_other_table_alone, "mariadb", "partitions", 1),
    (planted.a_table_that_is_published_now_has_always_been, "postgres", "unpublished", 0),
]
"""Each with its server, the feature that meets it, and a seed that finds it. If the generator
changes, the next seeds are tried."""


@pytest.mark.sampled_mistakes
@pytest.mark.parametrize(
    ("mistake", "kind", "feature", "first"),
    [pytest.param(*case, id=case[0].__name__, marks=NEEDS[case[1]]) for case in MISTAKES],
)
def test_a_planted_mistake_is_found(servers, mistake, kind, feature, first):
    reports = []

    def is_found(seed):
        reports.append(run_seed(servers[kind], seed, [feature]))
        return reports[-1].ending is Ending.DIFFERS

    assert_found(mistake, is_found, seeds=range(first, first + 20))
    *_, wrong, control = reports
    assert any(": key " in problem for problem in wrong.problems)
    assert control.ending is Ending.EQUAL, control.describe()
