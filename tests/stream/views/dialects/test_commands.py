"""Dumps, existing views, `plan` and its warnings, and the command while it is killed."""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
import sys
from collections import Counter
from random import Random

import pytest
from click.testing import CliRunner

from aegis_cluster.cli.programs.view_files import GivenViews
from aegis_cluster.cli.programs.view_owner import FileOwner
from aegis_cluster.cli.view_commands import view
from aegis_cluster.errors import ConfigError, SourceError
from aegis_cluster.stream.views.files import definitions_in
from aegis_cluster.testing import postgres_server
from chaos.cdc.databases import run
from tests.background.worker.processes import program
from tests.needs import needs_mariadb, needs_postgres
from tests.stream.views.dialects import values
from tests.stream.views.dialects.judging import MARIADB, POSTGRES, answer_of, comparable
from tests.stream.views.dialects.queries import TypedQueries, transaction
from tests.stream.views.dialects.test_queries import with_tables
from tests.stream.views.dialects.test_running import running
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
MYSQLDUMP = """/*M!999999\\- enable the sandbox mode */
/*!40103 SET TIME_ZONE='+00:00' */;
DROP TABLE IF EXISTS `best`;
/*!50001 DROP VIEW IF EXISTS `best`*/;
/*!50001 CREATE VIEW `best` AS SELECT
 1 AS `n` */;
CREATE TABLE `t` (`id` int(11) NOT NULL COMMENT 'it\\'s; one', `n` int, PRIMARY KEY (`id`));
DELIMITER ;;
/*!50003 CREATE*/ /*!50003 TRIGGER x BEFORE INSERT ON t FOR EACH ROW BEGIN SET @a = 1; END */;;
DELIMITER ;
/*!50001 DROP VIEW IF EXISTS `best`*/;
/*!50001 CREATE ALGORITHM=UNDEFINED */
/*!50013 DEFINER=`root`@`localhost` SQL SECURITY DEFINER */
/*!50001 VIEW `best` AS select max(`totals`.`total`) AS `n` from `totals` */;
/*!50001 CREATE ALGORITHM=UNDEFINED */
/*!50013 DEFINER=`root`@`localhost` SQL SECURITY DEFINER */
/*!50001 VIEW `totals` AS select `a`.`n` AS `k`,count(0) AS `total` from ((`t` `a` join `t` `b`
 on(`a`.`n` = `b`.`id`)) left join `t` `c` on(`c`.`id` = `b`.`n`)) group by `a`.`n` */;
"""


def planned(*words):
    result = CliRunner().invoke(view, ["plan", "--json", *map(str, words)], catch_exceptions=False)
    found = json.loads(result.stdout)
    assert result.exit_code == (3 if found["refusals"] else 0)
    return {each["view"]: each["way"] for each in found["views"]}, found


def written(directory, text):
    (file := directory / "views.sql").write_text(text)
    return file


@needs_postgres()
def test_views_run_as_pg_dump_prints_them_and_by_name(new_database, tmp_path):
    run(
        source := new_database("postgres"),
        """CREATE SCHEMA sales;
        CREATE TABLE users (id int PRIMARY KEY, name text); INSERT INTO users VALUES (1, 'a;');
        CREATE FUNCTION one() RETURNS int IMMUTABLE BEGIN ATOMIC SELECT 1; END;
        CREATE VIEW sales.named AS SELECT u.id, u.name, count(*) FROM users u GROUP BY u.id;
        CREATE MATERIALIZED VIEW "Buyers" (number, "Name") AS SELECT id, name FROM sales.named;
        CREATE UNIQUE INDEX ON "Buyers" (number);
        CREATE MATERIALIZED VIEW sales.middle AS
            SELECT percentile_disc(0.5) WITHIN GROUP (ORDER BY number) FROM "Buyers";
        CREATE VIEW ones AS SELECT one() FROM users""",
    )
    folder = max(postgres_server._folders(), key=postgres_server._version)
    file = written(tmp_path, subprocess.check_output([folder / "pg_dump", source], text=True))
    ways, _ = planned(file, "--source", source, "--dialect", "source")
    assert ways == {
        "Buyers": "incremental",
        "middle": "computed by PostgreSQL, because of"
        " percentile_disc(double precision, anyelement)",
        "ones": "computed by PostgreSQL, because of one()",
    }
    keys = {
        each.name: each.unique_columns for each in GivenViews(file, source, (), "source").read()
    }
    assert keys["Buyers"] == [("number",)]
    (middle,) = GivenViews(None, source, ["sales.middle"], "source").read()
    run(source, "UPDATE users SET id = 7")  # no materialized view is refreshed
    assert answer_of(source, middle.query)[0] == [[7]]
    with pytest.raises(SourceError, match="has no view users"):
        GivenViews(None, source, ["users"], "source").read()


@needs_mariadb
def test_views_run_as_mysqldump_prints_them_and_by_name(new_database, tmp_path):
    run(source := new_database("mariadb"), "CREATE TABLE t (id int PRIMARY KEY, n int)")
    file = written(tmp_path, MYSQLDUMP)
    ways, _ = planned(file, "--source", source, "--dialect", "source")
    assert ways == {"totals": "incremental", "best": "incremental"}
    run(
        source,
        *(
            f"CREATE VIEW {v.name} AS {v.query}"
            for v in GivenViews(file, source, (), "source").read()
        ),
    )
    assert planned("--existing", "best", "--source", source)[0] == {"best": "incremental"}


def test_a_schema_of_sqlite_runs(new_database, tmp_path):
    statements = [
        "CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT COLLATE NOCASE)",
        "CREATE TRIGGER x AFTER INSERT ON t BEGIN SELECT CASE WHEN 1 THEN 2 END; SELECT 3; END",
        "CREATE VIEW [all names] (a, b) AS SELECT id, name FROM t",
        "CREATE VIEW ids AS SELECT a FROM [all names]",
        "CREATE VIEW named AS SELECT count(*) FROM [all names] WHERE b = 'x'",
    ]
    run(source := new_database("sqlite"), *statements)
    text = ";\n".join(statements).replace("[all names]", "everyone")
    wanted = {"ids": "incremental", "named": "computed by SQLite, because of the collation NOCASE"}
    ways, _ = planned(written(tmp_path, text), "--source", source, "--dialect", "source")
    assert ways == {"everyone": "incremental", **wanted}
    assert planned("--existing", "ids", "--existing", "named", "--source", source)[0] == wanted


def test_a_setting_that_changes_the_meaning_is_refused():
    with pytest.raises(ConfigError, match="line 1 has a setting"):
        definitions_in("SET search_path = sales; CREATE VIEW v AS TABLE t")


@needs_postgres()
def test_without_a_dialect_a_plan_asks_the_source(new_database, tmp_path):
    run(source := new_database("postgres"), "CREATE TABLE t (id int PRIMARY KEY)")
    file = written(tmp_path, "CREATE MATERIALIZED VIEW v AS SELECT to_hex(id) AS x FROM t")
    plans = [planned(file, "--source", source, *more)[1] for more in ([], ["--dialect", "duckdb"])]
    assert ["by PostgreSQL" in plan["views"][0]["way"] for plan in plans] == [True, False]
    assert not any(plan["warnings"] for plan in plans)


def test_another_file_of_the_same_name_replaces_no_views(new_database, tmp_path):
    run(source := new_database("sqlite"), "CREATE TABLE t (id INTEGER PRIMARY KEY)")

    async def work():
        async with running(tmp_path, source, {"first": "SELECT id FROM t"}) as views:
            here, there = (
                FileOwner(views.engine, "app", tmp_path / name / "app.sql") for name in "ab"
            )
            await here.note()
            await here.check(["renamed"])
            await there.check(["first", "second"])
            with pytest.raises(ConfigError, match=r"has other views \(first\).*--name"):
                await there.check(["second"])

    asyncio.run(work())


def plain_rows(address, query):
    rows, columns = answer_of(address, query)
    kept = [at for at, column in enumerate(columns) if column.name != "_row"]
    return Counter(tuple(_plain(row[at]) for at in kept) for row in rows)


def _plain(value):
    is_number = isinstance(value, int | float) or hasattr(value, "as_tuple")
    return comparable(float(value), "", digits=11) if is_number else repr(value)


@pytest.mark.processes
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "seed", "size", "kills"),
    [
        ("sqlite", 0, 3, 1),
        ("sqlite", 1, 8, 3),
        pytest.param("postgres", 2, 3, 1, marks=POSTGRES.marks),
        pytest.param("postgres", 2, 8, 3, marks=POSTGRES.marks),
        pytest.param("mariadb", 3, 3, 1, marks=MARIADB.marks),
        pytest.param("mariadb", 3, 8, 3, marks=MARIADB.marks),
    ],
)
def test_generated_views_equal_their_source_through_kills(
    new_database, tmp_path, kind, seed, size, kills
):
    rng = Random(seed)
    source = with_tables(new_database(kind), kind)
    into = new_database("sqlite" if kind == "sqlite" else "postgres")
    dialect = values.DIALECTS[kind]
    run(source, *transaction(dialect, rng, 30))
    queries = {"computed": "SELECT id FROM a LIMIT 100"}
    while len(queries) <= size:
        try:
            answer_of(source, query := TypedQueries(kind, rng).query())
        except SourceError:
            continue
        if not re.search(r" (/|%|-) |::", query):  # a later row could make the source fail
            queries[f"v{len(queries)}"] = query
    text = "".join(
        f"CREATE MATERIALIZED VIEW {name} AS {query};\n" for name, query in queries.items()
    )
    written(tmp_path, f"{text} CREATE INDEX by_id ON computed (id DESC)")
    words = (
        "views.sql",
        "--dialect=source",
        "--source",
        source,
        "--into",
        into,
        "--bootstrap=./data",
    )

    def are_equal(names):
        assert command.process.poll() is None, command.said
        try:
            return all(
                plain_rows(into, f"SELECT * FROM {n}") == plain_rows(source, queries[n])
                for n in names
            )
        except SourceError:  # a table is created with its first row
            return False

    for _ in range(kills):
        with program(tmp_path, "aegis_cluster.cli", "view", "run", *words) as command:
            command.until_it_says("is running")
            run(source, *transaction(dialect, rng, 3))
            wait_until(lambda: are_equal(["computed"]), "for a result")
            run(source, *transaction(dialect, rng, 3))
    with program(tmp_path, "aegis_cluster.cli", "view", "run", *words) as command:
        command.until_it_says("is running")
        wait_until(lambda: are_equal(queries), "until the views equal their queries")
        indexes = "pg_class WHERE relname" if kind != "sqlite" else "sqlite_master WHERE name"
        wait_until(
            lambda: answer_of(into, f"SELECT 1 FROM {indexes} = 'by_id'")[0], "for the index"
        )
        run(into, "UPDATE computed SET id = id + 100")
        verify = [sys.executable, "-m", "aegis_cluster.cli", "view", "verify", "--json", *words]
        done = subprocess.run(verify, cwd=tmp_path, capture_output=True, text=True, check=False)
        verdicts = {
            each["view"]: each["verdict"] for each in json.loads(done.stdout or done.stderr)
        }
        assert (done.returncode, verdicts) == (
            3,
            dict.fromkeys(queries, "equal") | {"computed": "differs"},
        )
        assert "differs from the answer" not in command.said
