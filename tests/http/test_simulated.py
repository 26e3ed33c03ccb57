"""The doors of a simulated cluster, when several of them change schemas."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster.testing import simulated
from aegis_cluster.testing.load.schemas import door
from aegis_cluster.testing.load.schemas.model import Shape

pytestmark = pytest.mark.usefixtures("quiet")

CONTENDED = pytest.mark.xfail(
    reason="doors take the right to write from each other before any of them has committed",
    raises=door.NoAnswer,
)


@pytest.mark.parametrize("writers", [1, pytest.param(3, marks=CONTENDED)])
def test_schemas_are_registered_on_slow_disks(writers):
    async def register(host, count):
        for number in range(count):
            body = {"schema": Shape("a", remark=f"{host} {number}").text}
            await door.ask(host, "POST", f"/subjects/{host}/versions", body)

    async def main():
        await register("node-1", 1)
        for node in world.nodes:
            node.traits.sync_us = 60_000
        await asyncio.gather(*(register(node.name, 4) for node in world.nodes[:writers]))
        return await door.ask("node-2", "GET", "/subjects/node-1/versions")

    with simulated(1) as world:
        assert world.run(main()) == [1, 2, 3, 4]
