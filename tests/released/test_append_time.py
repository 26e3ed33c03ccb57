"""A client of release 0.1.0, which does not know `LogAppendTime`, can use such a topic."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys

import pytest

from aegis_cluster.bench.stage import running_stage
from aegis_cluster.cli.connection import cluster_status
from aegis_cluster.node.local_cluster.node_files import bootstrap_of
from chaos.rolling.programs import NotThere, released
from tests.kafka.requests import create
from tests.kafka.wire import Wire

pytestmark = [pytest.mark.processes, pytest.mark.slow]

CLIENT = """
import asyncio, json, sys
from datetime import UTC, datetime
from aegis_cluster import Message, StreamingEngine

async def main():
    async with StreamingEngine.connect(sys.argv[1]) as engine:
        message = Message(payload="old", timestamp=datetime(2000, 1, 1, tzinfo=UTC))
        await engine.publish("stamped", message)
        read = await engine.history("stamped", 9)
        print(json.dumps([[one.payload, one.timestamp.isoformat()] for one in read]))

asyncio.run(main())
"""


def test_it_writes_and_reads_the_times_that_a_client_of_today_reads(tmp_path):
    try:
        environment = released("0.1.0").environment
    except NotThere as reason:
        pytest.skip(str(reason))

    async def both_clients():
        async with running_stage(tmp_path, "fsync", 1, probe=cluster_status, kafka=True) as stage:
            with Wire(str(stage.nodes[0].config.kafka_reached_at)) as wire:
                request = create("stamped", configs={"message.timestamp.type": "LogAppendTime"})
                assert wire.ask(request).topics[0].error_code == 0
            await stage.engine.publish("stamped", "new")
            command = [sys.executable, "-P", "-c", CLIENT, bootstrap_of(stage.nodes)]
            said = await asyncio.to_thread(subprocess.check_output, command, env=environment)
            return json.loads(said), await stage.engine.history("stamped", 9)

    old, new = asyncio.run(both_clients())
    assert [message.payload for message in new] == ["new", "old"]
    assert new[1].timestamp >= new[0].timestamp
    assert old == [[message.payload, message.timestamp.isoformat()] for message in new]
