"""Unusual settings, names and columns do not make a feed lose data silently."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import psycopg2.errors
import pytest

from aegis_cluster.cdc import Insert, PostgresSource, SourceError, SourceUnavailable, Truncate
from aegis_cluster.errors import ConfigError
from aegis_cluster.testing.postgres_server import version
from tests.cdc.test_postgres_slot import SlotCapture, run, shop
from tests.needs import needs_postgres

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(90), needs_postgres()]


@pytest.fixture
def found() -> Iterator[SlotCapture]:
    with shop() as capture:
        yield capture


def test_a_users_time_limits_do_not_end_a_long_snapshot(found: SlotCapture) -> None:
    """A table without a key is read in one transaction, however long that takes."""
    limits = ["statement_timeout", "idle_in_transaction_session_timeout"]
    limits += ["transaction_timeout"] if version() >= 17 else []

    async def work() -> None:
        found.ask(
            "CREATE TABLE log AS SELECT n, repeat('x', 500) FROM generate_series(1, 2000) n;"
            "ALTER TABLE log REPLICA IDENTITY FULL"
        )
        for limit in limits:
            found.ask(f"ALTER ROLE postgres SET {limit} = '300ms'")
        await found.until(
            lambda: found.runner.source and found.database._snapshots.is_reading_whole
        )
        is_new = (
            "SELECT count(*) > 0 FROM pg_stat_activity WHERE application_name = 'aegis cdc' AND"
            " clock_timestamp() - xact_start < interval '900 ms'"
        )
        while found.ask(is_new):
            pass  # wait for longer than the limits allow
        await found.until(lambda: not found.database.is_busy)
        changes = [change for change in found.runner.feed.changes() if change.source.table == "log"]
        assert len(changes) == 2000
        assert not any(isinstance(change, Truncate) for change in changes)
        await found.runner.die()

    run(work())


def test_a_feed_that_needs_the_slot_of_another_feed_is_refused(found: SlotCapture) -> None:
    """The second feed does not wait for a slot that it can never have."""

    async def work() -> None:
        await found.equal()
        other = PostgresSource(found.server.dsn, name="SHOP")
        with pytest.raises(SourceError, match=r"may be another feed's\. Give the source another"):
            await other.open("cluster/SHOP", [], 100)
        await other.close()
        await found.equal()
        await found.runner.die()

    run(work())


def test_an_invalid_slot_name_is_refused_before_connecting() -> None:
    with pytest.raises(ConfigError, match="slot = 'Aegis-Shop'; allowed: small letters"):
        PostgresSource("postgresql://x/y", slot="Aegis-Shop")


def test_a_connection_that_the_server_ends_is_opened_again() -> None:
    """psycopg2 returns the message but leaves its error set, which Python reports later."""
    error = SystemError("<function decode> returned a result with an exception set")
    error.__cause__ = psycopg2.errors.AdminShutdown("terminating connection")
    reported = PostgresSource("postgresql://x/y")._explained(error)
    assert isinstance(reported, SourceUnavailable)
    assert PostgresSource("postgresql://x/y")._explained(SystemError("another")) is None


def test_unusual_columns_behave_as_documented(found: SlotCapture) -> None:
    async def work() -> None:
        found.ask(
            "CREATE TYPE mood AS ENUM ('sad', 'ok');"
            "CREATE TABLE odd (id int PRIMARY KEY, double int GENERATED ALWAYS AS (id * 2) STORED,"
            " m mood, places pg_lsn[], words tsvector[], spans int4multirange);"
            "INSERT INTO odd VALUES (1, DEFAULT, 'sad', '{0/1}', '{a}', '{[1,3)}')"
        )

        def rows() -> list[Any]:
            changes = found.runner.feed.changes()
            return [
                change.new_row
                for change in changes
                if isinstance(change, Insert) and "m" in change.new_row
            ]

        async def until(count: int) -> Any:
            await found.until(lambda: len(rows()) == count)
            return rows()[-1]

        texts = {"places": "{0/1}", "words": "{'a'}", "spans": "{[1,3)}"}
        assert await until(1) == {"id": 1, "m": "sad", **texts}
        found.ask("ALTER TYPE mood RENAME VALUE 'sad' TO 'blue'")
        found.ask("INSERT INTO odd (id, m) VALUES (2, 'blue')")
        assert await until(2) == {"id": 2, "m": "blue", **dict.fromkeys(texts)}
        assert rows()[0]["m"] == "sad"  # the old value stays until the table is read again
        found.database.ask_for("odd")
        await until(4)
        assert [row["m"] for row in rows()[2:]] == ["blue", "blue"]
        await found.runner.die()

    run(work())
