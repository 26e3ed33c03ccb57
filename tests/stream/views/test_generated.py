"""Generated views equal their source's own answer at every commit, through kills."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster.stream.tables.consistency import ConsistencyTracker
from aegis_cluster.testing.postgres_server import postgres
from chaos.tables.processes import play
from chaos.tables.simulation import CHANGES, simulate
from tests.needs import needs_postgres
from tests.planted import assert_found, fails, replacing

pytestmark = [pytest.mark.timeout(900), pytest.mark.usefixtures("quiet")]


@pytest.mark.simulation
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("seed", "partitions", "nodes", "changes"),
    [(0, 1, 1, ()), (1, 1, 3, ()), (2, 2, 1, ()), (3, 1, 3, CHANGES), (4, 2, 1, CHANGES)],
)
def test_on_simulated_nodes(tmp_path, seed, partitions, nodes, changes):
    simulate(seed, tmp_path, partitions=partitions, nodes=nodes, changes=changes, in_sql=True)


@pytest.mark.release
@pytest.mark.parametrize(
    "mistake",
    [
        replacing(
            ConsistencyTracker,
            "is_at_point",
            property(lambda consistency: not consistency.is_in_snapshot),
        )
    ],
)
def test_the_judge_finds_results_from_within_a_transaction(mistake, tmp_path_factory):
    def run():
        simulate(0, tmp_path_factory.mktemp("run"), nodes=1, in_sql=True)

    assert_found(mistake, fails(run, match="never gave"))


@pytest.mark.release
@needs_postgres()
@pytest.mark.parametrize("seed", [6, 7])
def test_with_postgres_and_real_processes(tmp_path, seed):
    with postgres() as server:
        asyncio.run(play(server.dsn, seed, tmp_path, in_sql=True))
