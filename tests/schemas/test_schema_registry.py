"""Confluent's clients use the schema registry of a door."""

from __future__ import annotations

import asyncio
import contextlib
import json
from typing import TYPE_CHECKING, Any

import pytest
from confluent_kafka.schema_registry import (
    Metadata,
    MetadataProperties,
    Schema,
    SchemaReference,
    SchemaRegistryClient,
    SchemaRegistryError,
)
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, timestamp_pb2

from tests.http.in_process_gateway import doors

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

VALUE = SerializationContext("flights", MessageField.VALUE)
FLIGHT = {
    "type": "record",
    "name": "Flight",
    "fields": [{"name": "number", "type": "string"}, {"name": "delay", "type": "int"}],
}


def with_clients(path: Path, use: Callable[..., None], count: int = 1, **options: Any) -> None:
    """Call `use` in a thread, with a client for each door."""

    async def run() -> None:
        async with doors(path, count) as (_, addresses):
            with contextlib.ExitStack() as open_clients:
                clients = [
                    open_clients.enter_context(SchemaRegistryClient({"url": address, **options}))
                    for address in addresses
                ]
                await asyncio.to_thread(use, *clients)

    asyncio.run(run())


def test_avro(tmp_path):
    def use(client: SchemaRegistryClient) -> None:
        flight = {"number": "LH 400", "delay": 7}
        stored = AvroSerializer(client, json.dumps(FLIGHT))(flight, VALUE)
        assert stored[:5] == b"\0\0\0\0\1"
        assert AvroDeserializer(client)(stored, VALUE) == flight
        assert client.get_subjects() == ["flights-value"]

    with_clients(tmp_path, use)


def test_json_schema(tmp_path):
    def use(client: SchemaRegistryClient) -> None:
        schema = {"title": "Flight", "type": "object", "properties": {"delay": {"type": "integer"}}}
        stored = JSONSerializer(json.dumps(schema), client)({"delay": 7}, VALUE)
        found = JSONDeserializer(None, schema_registry_client=client)(stored, VALUE)
        assert found == {"delay": 7}

    with_clients(tmp_path, use)


def flight_message() -> Any:
    """The class that protoc would generate for a message with an imported type."""
    file = descriptor_pb2.FileDescriptorProto(
        name="flight.proto",
        package="air",
        syntax="proto3",
        dependency=["google/protobuf/timestamp.proto"],
    )
    flight = file.message_type.add(name="Flight")
    flight.field.add(name="delay", number=1, type="TYPE_INT32", label="LABEL_OPTIONAL")
    at = flight.field.add(name="at", number=2, type="TYPE_MESSAGE", label="LABEL_OPTIONAL")
    at.type_name = ".google.protobuf.Timestamp"
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(timestamp_pb2.DESCRIPTOR.serialized_pb)
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("air.Flight"))


def test_protobuf(tmp_path):
    def use(client: SchemaRegistryClient) -> None:
        kind = flight_message()
        message = kind(delay=7, at={"seconds": 5})
        stored = ProtobufSerializer(kind, client)(message, VALUE)
        assert ProtobufDeserializer(kind, {}, client)(stored, VALUE) == message
        text = client.get_version("flights-value", 1).schema.schema_str
        assert "message Flight {" in text
        # Somebody who sends the file itself gets the same version.
        assert client.register_schema("flights-value", Schema(text, "PROTOBUF")) == 1

    with_clients(tmp_path, use)


def test_two_doors_give_each_id_once(tmp_path):
    """All clients register the same schemas at the same time, in other orders."""

    def use(*clients: SchemaRegistryClient) -> None:
        names = [f"s{number}" for number in range(6)]

        def register(client: SchemaRegistryClient, order: list[str]) -> dict[str, int]:
            return {
                name: client.register_schema(
                    name, Schema(f'{{"type":"fixed","name":"{name}","size":1}}', "AVRO")
                )
                for name in order
            }

        async def together() -> list[dict[str, int]]:
            orders = [names, names[::-1], names[3:] + names[:3]]
            calls = zip(clients, orders, strict=True)
            return await asyncio.gather(*(asyncio.to_thread(register, *call) for call in calls))

        found = asyncio.run(together())
        assert found[0] == found[1] == found[2]
        assert sorted(found[0].values()) == [1, 2, 3, 4, 5, 6]
        for client in clients:
            assert client.get_subjects() == names
            assert client.get_versions("s0") == [1]

    with_clients(tmp_path, use, count=3)


def test_another_door_knows_a_change_at_once_and_after_a_restart(tmp_path):
    def change(first: SchemaRegistryClient, second: SchemaRegistryClient) -> None:
        for number in range(5):
            subject = f"a/{number} ü"
            schema_id = first.register_schema(subject, Schema('"int"', "AVRO"))
            assert second.get_latest_version(subject).schema_id == schema_id
            first.set_compatibility(subject, "FULL")
            assert second.get_compatibility(subject) == "FULL"
            second.delete_subject(subject)
            assert first.get_subjects() == []
            second.delete_subject(subject, permanent=True)

    def look(client: SchemaRegistryClient) -> None:
        assert client.get_subjects(deleted=True) == []
        assert client.register_schema("b", Schema('"long"', "AVRO")) == 6

    with_clients(tmp_path, change, count=2)
    with_clients(tmp_path, look)


def test_errors_have_the_codes_that_clients_know(tmp_path):
    def use(client: SchemaRegistryClient) -> None:
        def code(call: Callable[..., Any], *given: Any) -> tuple[int, int]:
            with pytest.raises(SchemaRegistryError) as caught:
                call(*given)
            return caught.value.http_status_code, caught.value.error_code

        assert code(client.get_latest_version, "none") == (404, 40401)
        assert code(client.get_schema, 17) == (404, 40403)
        assert code(client.register_schema, "s", Schema("{", "AVRO")) == (422, 42201)
        client.register_schema("s", Schema('"int"', "AVRO"))
        assert code(client.register_schema, "s", Schema('"string"', "AVRO")) == (409, 409)
        assert not client.test_compatibility("s", Schema('"string"', "AVRO"))
        assert client.test_compatibility("s", Schema('"long"', "AVRO"))
        assert code(client.lookup_schema, "s", Schema('"long"', "AVRO")) == (404, 40403)

    with_clients(tmp_path, use)


def test_any_schema_is_compatible_with_a_subject_that_has_none(tmp_path):
    def use(client: SchemaRegistryClient) -> None:
        assert client.test_compatibility("new", Schema('"int"', "AVRO"))
        for schema, version, status in (("{", "latest", 422), ('"int"', 1, 404)):
            with pytest.raises(SchemaRegistryError) as caught:
                client.test_compatibility("new", Schema(schema, "AVRO"), version)
            assert caught.value.http_status_code == status

    with_clients(tmp_path, use)


def test_lists_are_filtered_and_cut_into_pages(tmp_path):
    def use(client: SchemaRegistryClient) -> None:
        get = client._rest_client.get
        for subject in "abcd":
            for kind in ("int", "long"):
                client.register_schema(subject, Schema(f'"{kind}"', "AVRO"))
        client.delete_subject("d")
        client.delete_version("c", 1)
        assert client.get_subjects(offset=1, limit=1) == ["b"]
        assert client.get_subjects(deleted_only=True) == ["d"]
        assert client.get_versions("c", deleted_only=True) == [1]
        assert [(entry["subject"], entry["version"], entry["id"]) for entry in get("schemas")] == [
            ("a", 1, 1), ("a", 2, 2), ("b", 1, 1), ("b", 2, 2), ("c", 2, 2)
        ]  # fmt: skip
        (latest,) = get("schemas", {"latestOnly": True, "subjectPrefix": "b"})
        assert (latest["version"], latest["schema"]) == (2, '"long"')
        assert (get(""), client.get_contexts()) == ({}, ["."])
        for path, code in (("schemas/ids/", 40403), ("subjects/a/versions/", 42202)):
            with pytest.raises(SchemaRegistryError) as caught:
                get(path + "9" * 5_000)
            assert caught.value.error_code == code

    with_clients(tmp_path, use)


def test_a_version_is_found_by_its_metadata_and_a_config_is_sent_back(tmp_path):
    def use(client: SchemaRegistryClient) -> None:
        for kind, major in (("int", "1"), ("long", "1"), ("double", "2")):
            about = Metadata(None, MetadataProperties({"major": major}), None)
            client.register_schema("s", Schema(f'"{kind}"', "AVRO", metadata=about))
        assert client.get_latest_with_metadata("s", {"major": "1"}).version == 2
        with pytest.raises(SchemaRegistryError, match="no version with this metadata"):
            client.get_latest_with_metadata("s", {"major": "3"})
        client.set_compatibility("s", "FULL")
        client.set_config("copy", client.get_config("s"))
        assert client.get_compatibility("copy") == "FULL"

    with_clients(tmp_path, use)


def test_a_reference_is_checked_against_what_its_version_is_now(tmp_path):
    def use(client: SchemaRegistryClient) -> None:
        user = Schema('{"type":"array","items":"A"}', "AVRO", [SchemaReference("A", "used", 1)])
        client.register_schema("used", Schema('{"type":"fixed","name":"A","size":1}', "AVRO"))
        assert client.test_compatibility("user", user)
        client.delete_subject("used")
        client.delete_subject("used", permanent=True)
        client.register_schema("used", Schema('"int"', "AVRO"))
        with pytest.raises(SchemaRegistryError) as caught:
            client.register_schema("user", user)
        assert caught.value.error_code == 42201

    with_clients(tmp_path, use)


def test_references(tmp_path):
    def use(client: SchemaRegistryClient) -> None:
        client.register_schema(
            "address", Schema('{"type":"record","name":"Address","fields":[]}', "AVRO")
        )
        reference = SchemaReference("Address", "address", 1)
        schema = Schema('{"type":"array","items":"Address"}', "AVRO", [reference])
        client.register_schema("list", schema)
        found = client.get_latest_version("list").schema
        assert found.references == [reference]
        stored = AvroSerializer(client, schema)([{}, {}], VALUE)
        assert AvroDeserializer(client)(stored, VALUE) == [{}, {}]

    with_clients(tmp_path, use)
