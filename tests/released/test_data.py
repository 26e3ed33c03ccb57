"""The present version continues with everything that each release has stored."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import versions
from chaos.rolling.programs import COMMITS
from tests.integration.golden import unpack
from tests.released import RELEASES, every, gateways, program
from tests.released.dates import YEARS_LATER, booted_at
from tests.released.embedded import finalize, release_of
from tests.released.record import missing


@pytest.fixture(params=["as stored", pytest.param("finalized", marks=pytest.mark.release)])
def folder(request, file, tmp_path):
    """The unpacked file, years later. Opening it raises its release no further than needed."""
    folder = tmp_path / "data"
    unpack(file, folder)
    release = versions.FLOOR
    with booted_at(YEARS_LATER):
        if request.param == "finalized":
            finalize(folder)
            release = versions.NEWEST
        yield folder
    assert release_of(folder) == release, "the way back was lost without need"


def test_every_earlier_release_has_all_its_files() -> None:
    assert [release.name for release in RELEASES] == list(COMMITS)
    assert {*map(versions.release_of, COMMITS)} == {*range(versions.FIRST, versions.NEWEST)}
    for release in COMMITS:
        assert missing(release) == [], f"run: python -m tests.released.record {release}"


@pytest.mark.slow
@every("data.tar.gz", "never-finalized.tar.gz")
def test_every_feature_continues_with_the_data_of_a_release(folder) -> None:
    asyncio.run(program.go_on(folder))


@pytest.mark.slow
@every("doors.tar.gz")
def test_clients_of_kafka_and_of_the_registry_continue_with_the_data_of_a_release(folder):
    async def go_on() -> None:
        async with gateways.embedded(folder) as both:
            await gateways.go_on(both)

    asyncio.run(go_on())
