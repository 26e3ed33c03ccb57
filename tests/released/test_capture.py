"""Captures of SQLite files that a release has left continue: no row is read again, and no change
is lost, not even one written while no connector was running."""

from __future__ import annotations

import asyncio
import shutil
from collections import Counter

import pytest

from aegis_cluster import Offset, StreamingEngine, SubscribeConfig
from aegis_cluster.cdc import CDCEngine, SQLiteSource, SQLiteTarget, Truncate
from aegis_cluster.cdc.envelope import change_from
from chaos.cdc.checker import Judge
from chaos.cdc.databases import read_tables
from tests.integration.golden import unpack
from tests.released import RELEASES, capture


@pytest.fixture(scope="module", params=RELEASES, ids=lambda path: path.name)
def folder(request, tmp_path_factory):
    """Return the files that `capture.store` has left with that release."""
    path = tmp_path_factory.mktemp("released") / "data"
    unpack(request.param / "capture.tar.gz", path)
    yield path
    shutil.rmtree(path)


async def read_until_same(engine, path):
    """Return all changes of the feed as soon as they add up to the content of the database."""
    judge, found = Judge(read_tables(f"sqlite:{path}")), []
    async with engine.subscribe(path.stem, SubscribeConfig(start=Offset.EARLIEST)) as feed:
        while judge.feed_differs():
            messages = await feed.poll(1000, timeout=20)
            assert messages, judge.feed_differs()
            for change in filter(None, map(change_from, messages)):
                found.append(change)
                judge.feed_tables.add(change)
    assert not judge.feed_tables.problems
    return found, judge


async def go_on(folder, name):
    """Run the present connector twice, and return the whole feed and the offsets where its part
    begins."""
    path, copy = folder / f"{name}.db", folder / f"{name}.copy"
    async with StreamingEngine.open(folder / "engine") as engine:
        ends = {n: found.high_watermark for n, found in (await engine.offsets(name)).items()}
        async with CDCEngine(engine, SQLiteSource(path)):
            await read_until_same(engine, path)
        capture.write(path, "DELETE FROM many" if name == "broken" else capture.WRITES)
        async with CDCEngine(engine, SQLiteSource(path)) as cdc:
            changes, judge = await read_until_same(engine, path)
            async with cdc.apply_to(SQLiteTarget(copy)) as mirror:
                await mirror.caught_up()
    assert judge.copy_differs(read_tables(f"sqlite:{copy}")) == []
    return changes, ends


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "read_again"), [("quiet", set()), ("spread", set()), ("late", {"stamped"})]
)
def test_a_continued_capture_reads_no_row_again(folder, name, read_again) -> None:
    """Tables with a trigger that is newer than the capture are an exception: their changes
    were recorded in the wrong order."""
    changes, ends = asyncio.run(go_on(folder, name))
    new = [change for change in changes if change.offset >= ends[change.partition]]
    assert {change.source.table for change in new} > {"users", "pairs", "notes", "stamped"}
    assert {change.source.table for change in new if change.is_snapshot} == read_again
    # The release that wrote the feed may have sent the truncate just before it stopped.
    truncated = [change.source.table for change in changes if isinstance(change, Truncate)]
    assert truncated == [*read_again]


@pytest.mark.slow
def test_an_interrupted_snapshot_continues_after_its_last_rows(folder) -> None:
    changes, ends = asyncio.run(go_on(folder, "broken"))
    read = Counter(
        (change.source.table, str(change.key)) for change in changes if change.is_snapshot
    )
    assert {*read.values()} == {1}
    assert any(change.offset >= ends[change.partition] for change in changes if change.is_snapshot)
    assert not any(isinstance(change, Truncate) for change in changes)
