"""What Confluent's serializers write, searches and SQL decode by the registry."""

import asyncio
import json
from datetime import UTC, datetime
from decimal import Decimal

import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import SerializationContext
from google.protobuf.type_pb2 import Field

from aegis_cluster import StreamingEngine
from aegis_cluster.client.message_json import message_from_json, message_to_json
from aegis_cluster.schemas.decisions import RegistryDecision
from aegis_cluster.schemas.model import Reference, Schema, Version
from aegis_cluster.schemas.records import version_record
from aegis_cluster.schemas.store import SchemaStore

AVRO = {
    "type": "record",
    "name": "Order",
    "fields": [
        {"name": "name", "type": ["null", "string"]},
        {"name": "at", "type": {"type": "long", "logicalType": "timestamp-millis"}},
        {"name": "sum", "type": {"type": "bytes", "logicalType": "decimal", "precision": 5,
                                 "scale": 2}},
    ],
}  # fmt: skip
ORDER = {"name": "avro", "at": datetime(2026, 1, 31, tzinfo=UTC), "sum": Decimal("9.50")}


async def register(engine, client):
    """Copy what the serializers have registered with their own mock."""
    records = []
    for subject in client.get_subjects():
        known = client.get_latest_version(subject)
        schema = known.schema
        references = tuple(Reference(r.name, r.subject, r.version) for r in schema.references or ())
        ours = Schema(schema.schema_str, schema.schema_type, references)
        records.append(version_record(Version(subject, known.version, known.schema_id, ours)))
    store = SchemaStore(engine.session)
    await store.change(
        lambda _: RegistryDecision(records=records, answer=None), engine.deadline(30)
    )


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_all_three_kinds_are_decoded_and_the_rest_stays_bytes(tmp_path, caplog):
    client = SchemaRegistryClient.new_client({"url": "mock://"})

    def written(serializer, value, subject):
        return serializer(value, SerializationContext(subject, "value"))

    key = written(AvroSerializer(client, '"string"'), "order-1", "key")
    avro = written(AvroSerializer(client, json.dumps(AVRO)), ORDER, "avro")
    text = written(JSONSerializer('{"title": "A"}', client), {"name": "json"}, "json")
    proto = written(ProtobufSerializer(Field, client), Field(name="proto", number=3), "proto")
    others = [avro[:-1], b"\0\0\0\0\x63unknown"]

    async def test():
        async with StreamingEngine.open(tmp_path) as engine:
            await engine.create_topic("t")
            await engine.publish_many("t", [avro, text, proto, *others], [key, *"abcd"])
            assert [m.payload for m in await engine.find("t")][:3] == [avro, text, proto]
            assert await engine.list_topics() == ["t"]
            await register(engine, client)

            (first,) = await engine.find("t", key="order-1", fields={"sum": "9.50"})
            assert first.payload == {"name": "avro", "at": "2026-01-31T00:00:00Z", "sum": "9.50"}
            line = message_to_json(first)
            assert (line["decoded"], line["decoded_key"]) == (first.payload, "order-1")
            again = message_from_json(line)
            assert (again.key, again.payload) == (key, avro)
            assert [m.payload for m in await engine.find("t", last=2)] == others
            table = await engine.sql("SELECT key, name, number FROM t ORDER BY offset LIMIT 4")
            assert [tuple(row.values()) for row in table.to_pylist()] == [
                ("order-1", "avro", None),
                ("a", "json", None),
                ("b", "proto", 3),
                ("c", None, None),
            ]

    asyncio.run(test())
    assert "cannot be decoded by schema" in caplog.text
