"""Protobuf schemas: the text of `.proto` files, their descriptors, and who can read whose data."""

from __future__ import annotations

from base64 import b64decode, b64encode

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, struct_pb2, timestamp_pb2

from aegis_cluster.schemas.model import InvalidSchema
from aegis_cluster.schemas.protobuf.schema import ProtobufSchema
from aegis_cluster.schemas.protobuf.text import read_proto
from aegis_cluster.schemas.protobuf.writer import write_proto
from tests.http.in_process_gateway import faults_of


def proto3(body: str, **references: str) -> ProtobufSchema:
    return ProtobufSchema(f'syntax = "proto3"; {body}', references)


def proto2(body: str) -> ProtobufSchema:
    return ProtobufSchema(f'syntax = "proto2"; {body}', {})


CASES = {
    # the new message, the old one, whether the new one can read the old one's data
    "a field may come": ("int32 a = 1; string b = 2;", "int32 a = 1;", True),
    "a number may not be cut short": ("int32 a = 1;", "int64 a = 1;", False),
    "bytes need not be a text": ("string a = 1;", "bytes a = 1;", False),
    "a list may not become one of its texts": ("string a = 1;", "repeated string a = 1;", False),
    "a message may not become an enum": ("enum N { X = 0; }", "message N {}", False),
    "a oneof may get another name": ("oneof p { int32 a = 1; }", "oneof o { int32 a = 1; }", True),
    "a renamed oneof may not lose a field": (
        "oneof p { int32 a = 1; }",
        "oneof o { int32 a = 1; int32 b = 2; }",
        False,
    ),
    "a field may go": ("", "int32 a = 1;", True),
    "a name may change": ("int32 b = 1;", "int32 a = 1;", True),
    "a type with the same encoding": ("int64 a = 1;", "int32 a = 1;", True),
    "an enum is a number": ("int32 a = 1;", "E a = 1; enum E { X = 0; }", True),
    "text and bytes": ("bytes a = 1;", "string a = 1;", True),
    "a type with another encoding": ("string a = 1;", "int32 a = 1;", False),
    "a signed number has another encoding": ("sint32 a = 1;", "int32 a = 1;", False),
    "fixed sizes differ": ("fixed64 a = 1;", "fixed32 a = 1;", False),
    "a text may become a list": ("repeated string a = 1;", "string a = 1;", True),
    "a number may not become a list": ("repeated int32 a = 1;", "int32 a = 1;", False),
    "a nested message may come": ("message N {}", "", True),
    "a nested message may not go": ("", "message N {}", False),
    "nested messages are compared": (
        "message N { int32 a = 1; }",
        "message N { string a = 1; }",
        False,
    ),
    "another message": (
        "M a = 1; message M {} message N {}",
        "N a = 1; message M {} message N {}",
        False,
    ),
    "an enum value may go": ("enum E { X = 0; }", "enum E { X = 0; Y = 1; }", True),
    "one field may move into a new oneof": ("oneof o { int32 a = 1; }", "int32 a = 1;", True),
    "two fields may not move into a oneof": (
        "oneof o { int32 a = 1; int32 b = 2; }",
        "int32 a = 1; int32 b = 2;",
        False,
    ),
    "no field may move into an existing oneof": (
        "oneof o { int32 a = 1; int32 b = 2; }",
        "oneof o { int32 a = 1; } int32 b = 2;",
        False,
    ),
    "a oneof may get a field": (
        "oneof o { int32 a = 1; int32 b = 2; }",
        "oneof o { int32 a = 1; }",
        True,
    ),
    "a oneof may not lose a field": (
        "oneof o { int32 a = 1; }",
        "oneof o { int32 a = 1; int32 b = 2; }",
        False,
    ),
    "a field may become optional": ("optional int32 a = 1;", "int32 a = 1;", True),
    "the values of a map are compared": (
        "map<string, string> a = 1;",
        "map<string, int32> a = 1;",
        False,
    ),
    "a map is equal to itself": (
        "map<string, M> a = 1; message M {}",
        "map<string, M> a = 1; message M {}",
        True,
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_a_schema_reads_what_another_has_written(case):
    reader, writer, can_read = CASES[case]
    new, old = proto3(f"message T {{ {reader} }}"), proto3(f"message T {{ {writer} }}")
    assert (new.problems_reading(old) == []) == can_read


def test_required_fields_neither_come_nor_go():
    with_field = proto2("message T { required int32 a = 1; }")
    without = proto2("message T { }")
    assert with_field.problems_reading(without) != []
    assert without.problems_reading(with_field) != []
    optional = proto2("message T { optional int32 a = 1; }")
    assert with_field.problems_reading(optional) != []
    assert optional.problems_reading(with_field) == []


def test_a_message_may_contain_itself():
    node = "message Node { Node next = 1; %s value = 2; }"
    assert proto3(node % "int64").problems_reading(proto3(node % "int32")) == []
    assert proto3(node % "string").problems_reading(proto3(node % "int32")) != []


def test_messages_and_packages_keep_their_names():
    assert proto3("message A {}").problems_reading(proto3("message B {}")) == [
        "B: the message was removed."
    ]
    assert proto3("package a; message A {}").problems_reading(proto3("message A {}")) != []


def test_types_of_imported_files_are_compared():
    def user(kind: str) -> ProtobufSchema:
        address = f'syntax = "proto3"; package x; message Address {{ {kind} street = 1; }}'
        body = 'import "address.proto"; message User { x.Address home = 1; }'
        return proto3(body, **{"address.proto": address})

    assert user("bytes").problems_reading(user("string")) == []
    assert user("string").problems_reading(user("int32")) != []
    with pytest.raises(InvalidSchema, match=r"address\.proto"):
        proto3('import "address.proto"; message User { Address home = 1; }')


EVERYTHING = r"""
// A comment; /* and another */
syntax = "proto2";
package shop.orders;
import "google/protobuf/timestamp.proto";
option java_package = "org.shop"; option java_multiple_files = true;
option (shop.owner) = { name: "a}b" id: 7 };
message Order {
  reserved 9, 11 to 12, 100 to max; reserved "old", 'older';
  required string id = 1 [default = "a\"b\n", deprecated = true];
  optional .shop.orders.Order.Kind kind = 2 [default = PAID, (shop.secret) = true];
  repeated int32 amounts = 0x3 [packed = true];
  map<string, Line> lines = 4;
  oneof payment { string card = 5; bytes cash = 6; }
  optional google.protobuf.Timestamp at = 7;
  optional double message = 8 [default = -1.5];
  enum Kind { option allow_alias = true; NEW = 0; PAID = 1; SETTLED = 1; LOST = -1; }
  message Line { optional string text = 1 [json_name = "TEXT"]; }
};
service Orders { rpc Get (Order) returns (stream Order) { option deprecated = true; } rpc Put (stream Order) returns (Order); }
"""  # noqa: E501


def test_a_whole_file_is_read_and_written():
    parsed = read_proto(EVERYTHING)
    assert parsed.package == "shop.orders"
    order = parsed.message_type[0]
    assert [field.name for field in order.field] == [
        "id",
        "kind",
        "amounts",
        "lines",
        "card",
        "cash",
        "at",
        "message",
    ]
    assert order.field[0].default_value == 'a"b\n'
    assert [(reserved.start, reserved.end) for reserved in order.reserved_range][:2] == [
        (9, 10),
        (11, 13),
    ]
    assert read_proto(write_proto(parsed)) == parsed


DESCRIPTOR = b64encode(struct_pb2.DESCRIPTOR.serialized_pb).decode()


def test_the_descriptor_is_accepted_by_protobuf_itself():
    parsed = ProtobufSchema(EVERYTHING, {})
    file = descriptor_pb2.FileDescriptorProto.FromString(b64decode(parsed.serialized()))
    file.name = "orders.proto"
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(timestamp_pb2.DESCRIPTOR.serialized_pb)
    pool.Add(file)
    order = pool.FindMessageTypeByName("shop.orders.Order")
    assert order.fields_by_name["at"].message_type.full_name == "google.protobuf.Timestamp"
    assert order.fields_by_name["kind"].enum_type.full_name == "shop.orders.Order.Kind"


def test_a_descriptor_becomes_a_readable_file():
    """Python's client sends descriptors; every other tool shows text."""
    file = descriptor_pb2.FileDescriptorProto.FromString(b64decode(DESCRIPTOR))
    parsed = ProtobufSchema(DESCRIPTOR, {})
    assert parsed.text == write_proto(read_proto(parsed.text))
    assert [message.name for message in read_proto(parsed.text).message_type] == [
        message.name for message in file.message_type
    ]
    again = ProtobufSchema(parsed.text, {})
    assert again.problems_reading(parsed) == parsed.problems_reading(again) == []
    assert again.normal() == parsed.normal()


@pytest.mark.parametrize(
    "body",
    [
        "message",
        "message A {",
        "message A { int32 a = 0; }",
        "message A { int32 a = 1; int32 b = 1; }",
        "message A { B b = 1; }",
        "message A { reserved 1; int32 a = 1; }",
        "enum E { A = 1; }",
        "enum E {}",
        "message A { int32 a = 1 }",
        'import "x.proto";',
        "message A {} message A {}",
        "%",
        '"',
        "message A {" * 2_000,
        "message A { int32 a = 99999999999; }",
        "message A { int32 a = 1 [x = }; }",
        "enum E { X = 0; Y = 2147483648; }",
        'import "google/type/money.proto"; message A { strng a = 1; }',
    ],
    ids=range(18),
)
def test_what_is_no_schema_is_refused(body):
    assert faults_of(ProtobufSchema, f'syntax = "proto3"; {body}')


def test_a_text_that_is_neither_file_nor_descriptor_is_refused():
    with pytest.raises(InvalidSchema):
        ProtobufSchema("AAAA", {})


OPTIONS = """syntax = "proto3"; package o; import "google/protobuf/descriptor.proto";
message Owner { string name = 1; repeated int32 ids = 2; }
extend google.protobuf.FieldOptions { Owner owner = 50001; repeated double weights = 50002; }"""


@pytest.mark.parametrize(
    "text",
    [
        "message A {} service S { rpc Get (A) returns (stream A) {} }",
        'import "o.proto"; message A { int32 a = 1 [(o.weights) = 1.5, (o.owner).name = "é"]; }',
        'import "confluent/meta.proto"; message A { A a = 1 [(confluent.field_meta).doc = "P"]; }',
        'import "google/type/month.proto"; message A { google.type.Month a = 1 [json_name="X"]; }',
        "message map { message N {} map<int32, N> a = 1; message M {} optional map b = 2; }",
    ],
    ids=range(5),
)
def test_a_file_and_its_descriptor_are_the_same_schema(text):
    references = {"o.proto": OPTIONS}
    file = ProtobufSchema(f'\ufeffsyntax = "proto3"; {text}', references)
    descriptor = ProtobufSchema(file.serialized(), references)
    assert file.faults() == descriptor.faults() == []
    assert "message " in descriptor.text
    assert file.normal() == descriptor.normal() == descriptor.text


def test_an_import_reads_no_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (file := tmp_path / "other.proto").write_text('syntax = "proto3"; message B {}')
    for name in (file, file.name, f"confluent/../../{tmp_path.name}/{file.name}"):
        assert faults_of(ProtobufSchema, f'import "{name}"; message A {{ optional B b = 1; }}')
