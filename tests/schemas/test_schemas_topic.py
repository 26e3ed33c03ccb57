"""Nobody can reshape, delete or empty the registry's topic, on a simulated cluster."""

from __future__ import annotations

import asyncio

import pytest
from aiokafka import AIOKafkaProducer

from aegis_cluster import StreamingEngine
from aegis_cluster.broker.maintenance import compaction
from aegis_cluster.cluster import controller
from aegis_cluster.errors import InvalidTopic
from aegis_cluster.ids import SCHEMAS_TOPIC
from aegis_cluster.schemas.model import Schema, Version
from aegis_cluster.schemas.records import removal, version_record
from aegis_cluster.testing import simulated
from chaos.gateways.schemas import http_client

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.slow]


async def register(number):
    body = {"schema": f'{{"type":"fixed","name":"F","size":{number}}}'}
    return (await http_client.ask("node-1", "POST", f"/subjects/s{number}/versions", body))["id"]


def test_it_has_its_shape_whoever_names_it_first():
    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            for options in ({}, {"cleanup": "compact", "partitions": 2}, {"kind": "cdc"}):
                with pytest.raises(InvalidTopic, match="schema registry"):
                    await engine.create_topic(SCHEMAS_TOPIC, **options)
            async with AIOKafkaProducer(bootstrap_servers=world.kafka) as producer:
                assert await producer.partitions_for(SCHEMAS_TOPIC) == {0}
            for options in ({"partitions": 2}, {"cleanup": "compact,delete"}):
                with pytest.raises(InvalidTopic, match="schema registry"):
                    await engine.alter_topic(SCHEMAS_TOPIC, **options)
            with pytest.raises(InvalidTopic, match="schema registry"):
                await engine.delete_topic(SCHEMAS_TOPIC)
            await engine.alter_topic(SCHEMAS_TOPIC, replication_factor=2)

    with simulated(1) as world:
        world.run(main())


@pytest.mark.parametrize(
    "shape", [{"cleanup": "compact"}, {"partitions": 4, "retention": "5s"}], ids=["usual", "of 0.2"]
)
def test_neither_later_records_nor_time_remove_a_schema(shape, monkeypatch):
    monkeypatch.setattr(controller, "check_schemas_topic", lambda *_: None)
    monkeypatch.setattr(compaction, "SEGMENT_BYTES", 1_024)

    async def main():
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await engine.create_topic(SCHEMAS_TOPIC, **shape)
            assert [await register(number) for number in range(4)] == [1, 2, 3, 4]
            before = await http_client.ask("node-1", "GET", "/schemas")
            for number in list(range(4)) * 8:
                copied = Version(f"s{number}", 1, number + 1, Schema('"long"'))
                key, value = removal(copied) if number % 2 else version_record(copied)
                await engine.publish(SCHEMAS_TOPIC, value and value.encode(), key=key)
            await asyncio.sleep(30)
            assert await http_client.ask("node-2", "GET", "/schemas") == before
            assert await register(4) == 5

    with simulated(1) as world:
        world.run(main())


def test_no_id_is_acknowledged_that_a_copied_record_has_taken_meanwhile():
    async def copy(engine, schema_id, delay_s):
        await asyncio.sleep(delay_s)
        key, value = version_record(Version(f"copy{schema_id}", 1, schema_id, Schema('"long"')))
        await engine.publish(SCHEMAS_TOPIC, value.encode(), key=key)

    async def main():
        given = await register(0)
        async with StreamingEngine.connect(world.bootstrap) as engine:
            for number in range(1, 12):
                given, _ = await asyncio.gather(
                    register(number), copy(engine, given + 1, number / 1e3)
                )
                answer = await http_client.ask("node-2", "GET", f"/schemas/ids/{given}")
                assert f'"size":{number}' in answer["schema"]

    with simulated(1) as world:
        world.run(main())
