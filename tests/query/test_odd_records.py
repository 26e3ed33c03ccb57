"""Records that other clients can write, and ours cannot."""

import io
import json

import fastavro
import pytest

from aegis_cluster.client.message import from_record, to_row
from aegis_cluster.client.message_json import message_from_json, message_to_json
from aegis_cluster.schemas.decoder import Decoder
from aegis_cluster.schemas.jobs import SchemaSource
from aegis_cluster.wire.records import Record
from tests.query.stored import StoredTopic, batch_of

PAIRS = [("a", b"1"), ("b", None), ("a", b"\xff"), ("c", b"3")]
LINKED = {"type": "record", "name": "L", "fields": [{"name": "next", "type": ["null", "L"]}]}
NOTHING = {"type": "record", "name": "N", "fields": []}
VERY_MANY = b"\xfe" + b"\xff" * 7 + b"\x7f\0"


def test_repeated_headers_read_back_whole_and_a_change_wins():
    message = from_record("t", 0, Record(0, 5, b"k", b"v", PAIRS))
    assert message.headers == {"a": b"\xff", "b": "", "c": "3"}
    fields = json.loads(json.dumps(message_to_json(message)))
    assert to_row(message, 0) == to_row(message_from_json(fields), 0) == (5, b"k", b"v", PAIRS)
    fields["headers"] = {"a": "new", "b": ""}
    assert to_row(message_from_json(fields), 0)[3] == [("b", None), ("a", b"new")]
    for wrong in (7, [1], [["a"]], [["a", 1]], [[[], "a"]], [["a", "\ud800"]]):
        with pytest.raises(ValueError, match="all_headers"):
            message_from_json(fields | {"all_headers": wrong})


def test_a_timestamp_in_nanoseconds_is_the_last_time():
    records = [(0, 5, None, b"{}", ()), (1, 1_700_000_000 * 10**9, None, b"{}", ())]
    topic = StoredTopic([(range(2), [batch_of(records)])])
    assert topic.rows("SELECT year(time) FROM t ORDER BY time") == [(1970,), (9999,)]


def decoded(schema, data):
    return Decoder(lambda *_: SchemaSource("AVRO", json.dumps(schema), ())).value_of(
        b"\0\0\0\0\1" + data
    )


@pytest.mark.parametrize(
    ("schema", "data"),
    [
        ({"type": "array", "items": "null"}, VERY_MANY),
        ({"type": "array", "items": NOTHING}, VERY_MANY),
        ({"type": "array", "items": {"type": "fixed", "name": "F", "size": 0}}, VERY_MANY),
        ({"type": "array", "items": "int"}, VERY_MANY),
        (LINKED, b"\2" * 500_000 + b"\0"),
    ],
    ids=["nulls", "empty records", "no bytes", "numbers", "deep"],
)
def test_avro_without_an_end_stays_bytes(schema, data):
    assert decoded(schema, data)[5:] == data


def test_such_a_schema_still_decodes_its_usual_records():
    kinds = ["null", "boolean", "double", "long", "string", {"type": "map", "values": LINKED}]
    kinds += [{"type": "array", "items": "null"}, {"type": "enum", "name": "E", "symbols": ["x"]}]
    values = [None, True, 0.5, -(2**60), "é", {"k": {"next": {"next": None}}}, [None] * 3, "x"]
    fields = [{"name": f"f{n}", "type": kind} for n, kind in enumerate(kinds)]
    schema, file = {"type": "record", "name": "R", "fields": fields}, io.BytesIO()
    record = {f"f{n}": value for n, value in enumerate(values)}
    fastavro.schemaless_writer(file, schema, record)
    assert decoded(schema, file.getvalue()) == record
