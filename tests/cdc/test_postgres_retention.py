"""A slot makes the server keep its log: warnings come in time, and the user's limit is enforced."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCEngine, PostgresSource, SourceError
from aegis_cluster.cdc.postgres.retention import RetainedLog, retention_warning
from aegis_cluster.cli.cdc_commands import _described
from aegis_cluster.errors import ConfigError
from tests.cdc.test_postgres_slot import SLOT, SlotCapture, again, open_transaction, run, shop
from tests.needs import needs_postgres

if TYPE_CHECKING:
    from pathlib import Path

MB = 1 << 20
GB = 1 << 30


@pytest.mark.parametrize(
    ("have", "own_max", "said"),
    [
        (RetainedLog(4 * GB, 4 * GB, None, True), None, None),
        (RetainedLog(11 * GB, 11 * GB, None, True), None, "the server sets no limit"),
        (RetainedLog(4 * GB, 4 * GB, None, True), 10 * GB, None),
        (RetainedLog(6 * GB, 6 * GB, None, True), 10 * GB, "at 10GB it is dropped (keeps_max)"),
        (RetainedLog(6 * GB, 6 * GB, 90 * GB, True), 10 * GB, "at 10GB it is dropped (keeps_max)"),
        (RetainedLog(6 * GB, 6 * GB, 2 * GB, True), 10 * GB, "at 8GB the server takes it away"),
        (RetainedLog(6 * GB, 6 * GB, -1 * GB, True), None, "at 5GB the server takes it away"),
        (RetainedLog(6 * GB, 6 * GB, 90 * GB, True), None, None),
        (RetainedLog(6 * GB, MB, None, True), 10 * GB, "as a transaction has been open for long"),
        (RetainedLog(6 * GB, 5 * GB, None, True), 10 * GB, "as the feed is behind"),
    ],
)
def test_a_warning_comes_at_half_of_the_size_limit(
    have: RetainedLog, own_max: int | None, said: str | None
) -> None:
    found = retention_warning("aegis_shop", have, own_max)
    assert found is None if said is None else said in str(found)


def test_the_status_line_shows_what_is_left_to_read() -> None:
    state = {"role": "running", "holder": "x:1", "silent_s": 0.1, "is_current": True}
    reported = {"feed": "shop", "records": 3, "partitions": 1, "snapshot": None, "error": None}
    assert _described({**state, **reported, "warning": "The slot keeps 6GB."}).endswith(
        "keeps 6GB."
    )
    assert _described({**state, **reported}).endswith(
        "current"
    )  # older connectors report no warning


def test_a_size_limit_that_is_not_a_size_is_refused() -> None:
    with pytest.raises(ConfigError, match='keeps_max: "much" is not a size such as'):
        PostgresSource("postgresql://x/y", keeps_max="much")


WRITE = (
    "CREATE TABLE noise AS SELECT repeat('x', 1000) FROM generate_series(1, 9000); DROP TABLE noise"
)
"""These statements write about 10 MB of log."""


@needs_postgres()
@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(90)
@pytest.mark.parametrize("on_lost_slot", ["stop", "snapshot"])
@pytest.mark.parametrize("is_open", [True, False], ids=["runs", "waits for its feed"])
def test_a_slot_that_keeps_more_than_keeps_max_is_dropped(
    on_lost_slot: str, is_open: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(shop: SlotCapture) -> None:
        await shop.equal()
        source = shop.runner.source
        assert isinstance(source, PostgresSource)
        if not is_open:
            await source.close()
        with open_transaction(shop.server, 1000):
            shop.ask(WRITE)
            assert "at 16MB it is dropped" in str(await source.tend())
            assert shop.ask(f"SELECT count(*) {SLOT}") == 1
            shop.ask(WRITE)
            assert await source.tend() is None
        assert shop.ask(f"SELECT count(*) {SLOT}") == 0
        assert "which is more than keeps_max allows" in caplog.text
        shop.ask("INSERT INTO t VALUES (2)")
        if not is_open:
            await shop.runner.die()
        if on_lost_slot == "stop":
            with pytest.raises(SourceError, match="more than keeps_max"):
                await again(shop, shop.equal)
        else:
            await again(shop, shop.equal)
        await shop.runner.die()

    with shop(tables="t", on_lost_slot=on_lost_slot, keeps_max="16MB") as found:
        run(work(found))


@needs_postgres()
@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(90)
def test_a_connector_never_drops_a_slot_that_it_does_not_read() -> None:
    async def work(shop: SlotCapture) -> None:
        await shop.equal()
        with open_transaction(shop.server, 1000):
            shop.ask(WRITE)
            other = PostgresSource(shop.server.dsn, name="shop", keeps_max="1MB")
            assert await other.tend() is None
        await shop.equal()
        await shop.runner.die()

    with shop(tables="t") as found:
        run(work(found))


@pytest.mark.release
@needs_postgres()
@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(90)
def test_a_connector_that_counts_as_a_standby_does_not_block_commits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With `synchronous_standby_names = '*'`, commits may wait for any reader of the log."""
    monkeypatch.setattr("aegis_cluster.cdc.postgres.slot.HEARTBEAT_S", 1000)

    async def work(shop: SlotCapture) -> None:
        await shop.equal()
        await shop.until(lambda: not shop.database.is_busy)
        source = shop.runner.source
        assert isinstance(source, PostgresSource)
        assert await source.tend() is None
        shop.ask("ALTER SYSTEM SET synchronous_standby_names = '*'")
        shop.ask("SELECT pg_reload_conf()")
        while "commits wait for the feed" not in str(await source.tend()):
            await shop.runner.step()
        for number in (2, 3):
            writing = asyncio.create_task(
                asyncio.to_thread(shop.ask, f"INSERT INTO t VALUES ({number})")
            )
            await shop.until(writing.done)
        asked = shop.database.ask_for("t")
        await shop.until(lambda: shop.database.has_asked(asked) and not shop.database.is_busy)
        await shop.equal()
        await shop.runner.die()

    with shop(tables="t") as found:
        run(work(found))


@needs_postgres()
@pytest.mark.processes
@pytest.mark.slow
@pytest.mark.timeout(90)
def test_a_connector_warns_before_the_server_invalidates_the_slot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("aegis_cluster.cdc.connector.TEND_S", 0.01)

    async def work(shop: SlotCapture) -> None:
        async with (
            StreamingEngine.open(tmp_path / "data") as engine,
            CDCEngine(engine, PostgresSource(shop.server.dsn, tables="t")) as cdc,
        ):
            state = cdc.state
            assert state is not None
            with open_transaction(shop.server, 1000):
                while state.warning is None:
                    await asyncio.to_thread(shop.ask, WRITE)
            assert "the server takes it away (max_slot_wal_keep_size)" in state.warning
            assert "Feed postgres: The slot aegis_postgres keeps" in caplog.text
            while state.warning is not None:  # the warning ends after the transaction
                await asyncio.to_thread(shop.ask, "CHECKPOINT")
            assert state.role == "running"

    with shop({"max_slot_wal_keep_size": "64MB"}) as found:
        run(work(found))
