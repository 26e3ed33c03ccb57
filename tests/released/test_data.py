"""The present version continues with everything that each release has stored."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import versions
from aegis_cluster.node.identity import read_identity
from aegis_cluster.storage.files.disk import RealDisk
from chaos.rolling.programs import COMMITS
from tests.integration.golden import unpack
from tests.released import RELEASES, doors, every, program
from tests.released.record import missing


def release_of(directory) -> int:
    """Return the release at which a node's directory is finalized."""
    return read_identity(RealDisk(), str(directory)).release


def test_every_earlier_release_has_all_its_files() -> None:
    assert [one.name for one in RELEASES] == list(COMMITS)
    assert {*map(versions.release_of, COMMITS)} == {*range(versions.FIRST, versions.NEWEST)}
    for release in COMMITS:
        assert missing(release) == [], f"run: python -m tests.released.record {release}"


@pytest.mark.slow
@every("data.tar.gz", "never-finalized.tar.gz")
def test_every_feature_continues_with_the_data_of_a_release(file, tmp_path) -> None:
    folder = tmp_path / "data"
    unpack(file, folder)
    before = release_of(folder / "engine")
    assert before == (versions.release_of(file.parent.name) if "data" in file.name else 1)
    asyncio.run(program.go_on(folder))
    assert release_of(folder / "engine") == before, "the way back was lost without need"


@pytest.mark.slow
@every("doors.tar.gz")
def test_clients_of_kafka_and_of_the_registry_continue_with_the_data_of_a_release(file, tmp_path):
    async def go_on() -> None:
        async with doors.embedded(tmp_path / "data") as both:
            await doors.go_on(both)

    unpack(file, tmp_path / "data")
    asyncio.run(go_on())
    assert release_of(tmp_path / "data" / "engine") == versions.release_of(file.parent.name)
