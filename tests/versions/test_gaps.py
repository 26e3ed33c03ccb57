"""The clients of every release read a topic from which compaction has removed frames."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys

import pytest

from aegis_cluster.storage.inspect.segment import inspect_segment
from tests.integration.cluster import cluster
from tests.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(600)]

READER = """
import asyncio, json, sys
from aegis_cluster import Offset, StreamingEngine, SubscribeConfig

async def main():
    async with StreamingEngine.connect(sys.argv[1]) as engine:
        keys = []
        async with engine.subscribe("table", SubscribeConfig(start=Offset.at(1))) as reader:
            while "last" not in keys:
                keys += [one.key for one in await reader.poll(100, timeout=100)]
        print(json.dumps([keys, [one.key for one in await engine.history("table", 100)]]))

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def bootstrap(tmp_path_factory):
    async def write(running):
        async with running.engine(100) as engine:
            await engine.create_topic("table", cleanup="compact", partitions=1)
            for key in ["large"] * 5 + ["stays"] + ["large"] * 5 + ["last"]:
                await engine.publish("table", bytes(900_000 if key == "large" else 1), key=key)

    def gaps(running):
        first = min(running.path.glob("**/partitions/table-0*/*.log"))
        return inspect_segment(str(first)).kinds.get("gap", 0)

    with cluster(tmp_path_factory.mktemp("gaps"), nodes=1, shards=1) as running:
        asyncio.run(write(running))
        wait_until(lambda: gaps(running) == 2, "the first segment is compacted")
        yield running.bootstrap


def test_a_release_steps_over_the_gaps(old, bootstrap):
    command = [sys.executable, "-P", "-c", READER, bootstrap]
    said = subprocess.check_output(command, env=old.environment, timeout=200)
    assert json.loads(said) == [["stays", "large", "large", "last"]] * 2
