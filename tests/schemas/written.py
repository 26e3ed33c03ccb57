"""Messages as a registry's serializers write them."""

import io
import json

import fastavro

from aegis_cluster.schemas.decoder import Decoder
from aegis_cluster.schemas.jobs import SchemaSource
from aegis_cluster.schemas.model import Schema, Version
from aegis_cluster.schemas.records import version_record

PREFIX = b"\0\0\0\0\1"


def record(name, /, **fields):
    listed = [{"name": each, "type": kind} for each, kind in fields.items()]
    return {"type": "record", "name": name, "fields": listed}


def logical(kind, name, **more):
    return {"type": kind, "logicalType": name, **more}


MONEY = logical("bytes", "decimal", precision=10, scale=2)
MILLIS = logical("long", "timestamp-millis")
EVENTS = [record("bank.Deposited", amount=MONEY), record("bank.Withdrawn", amount=MONEY)]


def avro(schema, value, schema_id=1):
    data = io.BytesIO()
    fastavro.schemaless_writer(data, schema, value)
    return schema_id.to_bytes(5) + data.getvalue()


def decoder_of(*schemas, kind="AVRO", references=()):
    """Their ids begin at 1."""
    sources = {
        number: SchemaSource(kind, schema if kind == "PROTOBUF" else json.dumps(schema), references)
        for number, schema in enumerate(schemas, 1)
    }
    return Decoder(lambda number, _: sources.get(number), lambda _: len(schemas))


async def copy_schema(engine, subject, schema, schema_id=1, number=1):
    """As the copy of another registry's topic does."""
    await engine.create_topic("_schemas", partitions=1, cleanup="compact", exist_ok=True)
    key, value = version_record(Version(subject, number, schema_id, Schema(json.dumps(schema))))
    await engine.publish("_schemas", value.encode(), key=key)
