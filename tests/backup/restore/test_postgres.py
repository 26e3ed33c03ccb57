"""A restored feed of PostgreSQL never goes on behind changes that its slot has given up."""

from __future__ import annotations

import asyncio
import copy

import pytest

from aegis_cluster.cdc import SourceError
from tests.cdc.model import MemoryFeed
from tests.cdc.test_postgres_slot import SLOT, run, shop
from tests.needs import needs_postgres

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(90), needs_postgres()]


def test_it_goes_on_only_if_the_slot_has_not(monkeypatch):
    points = MemoryFeed.points.fget

    async def restore(shop, saved):
        await shop.runner.die()
        while shop.ask(f"SELECT active {SLOT}"):  # noqa: ASYNC110 - nothing announces it
            await asyncio.sleep(0.01)
        feed = shop.runner.feed
        feed.tables, feed.records = copy.deepcopy(saved)
        then = points(feed)
        restored = [point._replace(is_restored=True) for point in then]
        now = property(lambda feed: restored if points(feed) == then else points(feed))
        monkeypatch.setattr(MemoryFeed, "points", now)

    async def insert(shop, number):
        shop.ask(f"INSERT INTO t VALUES ({number})")
        await shop.equal()
        return copy.deepcopy((shop.runner.feed.tables, shop.runner.feed.records))

    async def work(shop):
        await shop.equal()
        shop.ask("INSERT INTO t VALUES (2)")
        source = shop.runner.source
        monkeypatch.setattr(source, "confirm", lambda _: asyncio.sleep(0))  # the old one dies
        saved = await insert(shop, 3)
        await restore(shop, saved)
        await insert(shop, 4)
        assert len(shop.runner.feed.changes()) == 4

        await insert(shop, 5)
        written = shop.ask("SELECT pg_current_wal_lsn()::text")
        await shop.until(lambda: shop.ask(f"SELECT confirmed_flush_lsn >= '{written}' {SLOT}"))
        await restore(shop, saved)
        with pytest.raises(SourceError, match="is from a backup, and the slot"):
            await shop.runner.step()
        await shop.runner.die()
        shop.options["on_lost_slot"] = "snapshot"
        await shop.equal()
        await shop.runner.die()

    with shop() as opened:
        run(work(opened))
