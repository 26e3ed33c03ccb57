"""A new view has the dialect of its source, and a stored one keeps its own."""

from __future__ import annotations

import asyncio

import pytest
from msgspec import structs

from aegis_cluster.errors import ConfigError, TopologyChanged
from aegis_cluster.stream import StreamProcessor
from aegis_cluster.stream.deployments.application import Application
from tests.stream.views.dialects.test_running import _quick, shop  # noqa: F401
from tests.stream.views.dialects.test_signals import _quick_signals, started  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

HALF = "SELECT total / 2 AS n FROM orders WHERE id = 1"
QUARTER = "SELECT total / 4 AS n FROM orders WHERE id = 1"


def results(directory, source, queries, dialect=None, *, as_of_07=False):
    async def work():
        async with started(directory, source, queries, dialect) as views:
            found = [(await views.rows(name))[0][0] for name in queries]
            if as_of_07:
                stored = await (app := Application(views.engine, "app")).deployment()
                steps = tuple(structs.replace(step, dialect="") for step in stored.steps)
                await app.store(structs.replace(stored, steps=steps))
            return found

    return asyncio.run(work())


def test_a_source_is_enough_in_python(shop):  # noqa: F811
    (app := StreamProcessor(None, "app")).sql(HALF, name="v", source=shop)
    assert app.topology.views[0].spec.dialect == "source"


def test_only_stored_views_and_their_readers_stay_in_duckdb(tmp_path, shop):  # noqa: F811
    own = "FROM orders SELECT total // 2 AS n WHERE id = 1"
    assert results(tmp_path, shop, {"a": HALF, "own": own}, "duckdb") == [3.5, 3]
    edited = {"a": QUARTER, "own": own, "new": HALF, "reader": "SELECT 2 * n AS n FROM a"}
    assert results(tmp_path, shop, edited) == [1.75, 3, 3, 3.5]
    assert results(tmp_path, shop, {"a": QUARTER}, "source") == [1]
    assert results(tmp_path, shop, {"a": HALF}) == [3]


@pytest.mark.parametrize(("dialect", "expected"), [("duckdb", [3.5, 1.75]), ("source", [3, 1])])
def test_the_dialect_of_release_07_is_recognized(tmp_path, shop, dialect, expected):  # noqa: F811
    results(tmp_path, shop, {"a": HALF, "b": HALF}, dialect, as_of_07=True)
    with pytest.raises(ConfigError, match="their dialect is not known"):
        results(tmp_path, shop, {"a": QUARTER, "b": QUARTER})
    assert results(tmp_path, shop, {"a": HALF, "b": QUARTER}) == expected


def test_a_chosen_dialect_is_never_exchanged_for_the_other(tmp_path, shop):  # noqa: F811
    with pytest.raises(ConfigError, match="SQLite says"):
        results(tmp_path, shop, {"v": "SELECT total // 2 AS n FROM orders"}, "source")


def test_a_replaced_file_starts_only_once_the_later_one_has_stopped(tmp_path, shop):  # noqa: F811
    async def work():
        async with started(tmp_path, shop, {"v": HALF}) as views:
            await views.check()
            earlier = views.program._processor
        async with started(tmp_path, shop, {"v": QUARTER}) as views:
            await views.check()
            with pytest.raises(TopologyChanged, match="has replaced this version"):
                await earlier.start(views.engine)
            await views.check()

    asyncio.run(work())
    assert results(tmp_path, shop, {"v": HALF}) == [3]
