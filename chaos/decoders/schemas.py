"""The parsers of the schema registry. Each schema is also compared with a valid one."""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import Misuse
from aegis_cluster.schemas import decisions, decoder, formats
from aegis_cluster.schemas.jobs import SchemaJob, SchemaSource
from aegis_cluster.schemas.model import AVRO, JSON, PROTOBUF, InvalidSchema
from aegis_cluster.schemas.registry import Registry
from chaos.decoders.inputs import Decoder, grafted, mixed, overwritten

if TYPE_CHECKING:
    from collections.abc import Callable

AVRO_SCHEMA: Final = b"""{"type": "record", "name": "R", "namespace": "n", "aliases": ["Q"],
"fields": [
  {"name": "a", "type": ["null", "R"], "default": null, "aliases": ["z"]},
  {"name": "b", "type": {"type": "enum", "name": "E", "symbols": ["X"], "default": "X"}},
  {"name": "c", "type": {"type": "map", "values": {"type": "array", "items": "double"}},
   "default": {"k": ["NaN", 1]}},
  {"name": "d", "type": {"type": "fixed", "name": "m.F", "size": 4, "logicalType": "decimal",
   "precision": 4, "scale": 2}}]}"""
JSON_SCHEMAS: Final = [
    b"""{"$schema": "https://json-schema.org/draft/2020-12/schema", "$id": "https://x.org/a",
"type": ["object", "null"], "required": ["a"], "unevaluatedProperties": false,
"properties": {"a": {"$ref": "#x", "maxLength": 3}, "b": {"$dynamicRef": "#d"}, "c": {"$ref": "b"}},
"patternProperties": {"^x-": {"enum": [1, "a", [2.5]]}}, "dependentRequired": {"a": ["b"]},
"if": {"properties": {"a": {"const": "a"}}}, "then": {"minProperties": 2}, "else": {"not": {}},
"$defs": {"x": {"$anchor": "x", "pattern": "^a+$"}, "d": {"$dynamicAnchor": "d", "multipleOf": 0.1},
  "b": {"$id": "b", "prefixItems": [true], "contains": {"minimum": 1},
  "unevaluatedItems": false}}}""",
    b"""{"oneOf": [{"items": [{"$ref": "#"}], "additionalItems": false, "uniqueItems": true},
  {"allOf": [{"$ref": "#/definitions/n"}], "dependencies": {"a": {"propertyNames": {}}}}],
"anyOf": [{"additionalProperties": {"$ref": "http://json-schema.org/draft-07/schema#"}}],
"definitions": {"n": {"type": "integer", "maximum": 5, "exclusiveMaximum": true}}}""",
]
PROTO: Final = b"""syntax = "proto2"; package p; import "google/protobuf/descriptor.proto";
option java_package = "a\\x41"; extend google.protobuf.FieldOptions { optional M.N o = 50000; }
message M { reserved 9, 11 to 12; reserved "old"; extensions 100 to max; // a comment
  required string a = 1 [default = "x", (o) = { n: -1.5 }]; map<int32, N> b = 2;
  oneof c { E e = 3; bytes f = 0x4 [json_name = "F"]; } message N { optional double n = 1; }
  enum E { option allow_alias = true; X = 0; Y = 0; Z = -1; } repeated .p.M g = 5; }
service S { rpc Get (M) returns (stream M) { option deprecated = true; } }"""
RECORDS: Final = [
    b"""[[{"keytype": "SCHEMA", "subject": "a", "version": 1}, {"subject": "a", "version": 1,
  "id": 1, "schema": "{}", "schemaType": "JSON", "metadata": {"properties": {}}, "deleted": true,
  "references": [{"name": "b", "subject": "b", "version": -1}]}],
[{"keytype": "CONFIG", "subject": "a"}, {"compatibilityLevel": "FULL"}],
[{"keytype": "MODE"}, {"mode": "IMPORT"}], [{"keytype": "LAST_ID"}, {"id": 4, "forgotten": 2}],
[{"keytype": "DELETE_SUBJECT", "subject": "a"}, {"version": 1}],
[{"keytype": "SCHEMA", "subject": "a", "version": 1}, null]]"""
]


def _examine(kind: str, valid: bytes) -> Callable[[bytes], None]:
    def decode(data: bytes) -> None:
        new, old = (
            SchemaSource(kind, source.decode(errors="replace"), ()) for source in (data, valid)
        )
        formats.answer(SchemaJob("text", (new,))).result()
        for job in (
            SchemaJob("faults", (new,)),
            SchemaJob("normal", (new,)),
            SchemaJob("serialized", (new,)),
            SchemaJob("problems", (new, old)),
            SchemaJob("problems", (old, new)),
        ):
            json.dumps(formats.answer(job), ensure_ascii=False).encode()

    return decode


def _apply(data: bytes) -> None:
    """Apply records, and ask what they could have spoiled."""
    registry = Registry()
    registry.apply(data, data)
    pairs: list[tuple[bytes, bytes | None]] = []
    with suppress(ValueError, TypeError):
        for key, value in json.loads(data):
            pairs.append((json.dumps(key).encode(), json.dumps(value).encode() if value else None))
    for pair in pairs:
        registry.apply(*pair)
        for subject in ("a", *registry.subjects(deleted=True)):
            decisions.level_of(registry, subject)
            decisions.mode_of(registry, subject)
            registry.next_number(subject)


def _messages(kind: str, schema: bytes, value: str) -> Decoder:
    """What is decoded can be written again, or is refused with a sentence."""
    codecs = decoder.Decoder(lambda *_: SchemaSource(kind, schema.decode(), ()))
    sample = codecs.encoded_like(b"\0\0\0\0\1", value)
    prefix, samples = sample[: decoder.PREFIX_BYTES], [sample[decoder.PREFIX_BYTES :]]

    def decode(data: bytes) -> None:
        if (text := codecs.json_of(prefix + data)) is not None:
            codecs.encoded_like(prefix + data, text)

    return Decoder(decode, (Misuse,), samples, mixed(samples))


def _descriptor() -> bytes:
    job = SchemaJob("serialized", (SchemaSource(PROTOBUF, PROTO.decode(), ()),))
    return b64decode(formats.answer(job).result()[0])


DESCRIPTOR: Final = _descriptor()
INVALID: Final = (InvalidSchema,)
DECODERS: Final = {
    "Avro": Decoder(_examine(AVRO, AVRO_SCHEMA), INVALID, [AVRO_SCHEMA], grafted([AVRO_SCHEMA])),
    **{
        f"JSON Schema {number}": Decoder(
            _examine(JSON, schema), INVALID, [schema], grafted([schema] * 5 + JSON_SCHEMAS)
        )
        for number, schema in enumerate(JSON_SCHEMAS, start=1)
    },
    ".proto": Decoder(_examine(PROTOBUF, PROTO), INVALID, [PROTO], mixed([PROTO])),
    "descriptor": Decoder(
        lambda data: _examine(PROTOBUF, PROTO)(b64encode(data)),
        INVALID,
        [DESCRIPTOR],
        overwritten([DESCRIPTOR]),
    ),
    "Avro message": _messages(AVRO, AVRO_SCHEMA, '{"a": {"b": "X", "d": 1}, "b": "X", "d": 9.5}'),
    "Protobuf message": _messages(PROTOBUF, PROTO, '{"a": "x", "b": {"1": {"n": 2}}, "e": "Z"}'),
    "records of _schemas": Decoder(_apply, (), RECORDS, grafted(RECORDS)),
}
