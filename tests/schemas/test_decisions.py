"""What the registry decides: ids, versions, levels, deletions and modes."""

from __future__ import annotations

import json
from typing import Any

import pytest

from aegis_cluster.schemas import decisions
from aegis_cluster.schemas.decisions import SubmittedSchema
from aegis_cluster.schemas.formats import answer
from aegis_cluster.schemas.model import JSON, LEVELS, Reference, RegistryError, Schema
from aegis_cluster.schemas.registry import GLOBAL, Registry


def record(*names: str, kind: str = "int", **more: Any) -> str:
    fields = [{"name": name, "type": kind, **more} for name in names]
    return json.dumps({"type": "record", "name": "R", "fields": fields})


class MemoryRegistry:
    """A registry whose decisions are stored at once."""

    def __init__(self) -> None:
        self.registry = Registry()
        self.topic: list[tuple[bytes, bytes | None]] = []

    def __call__(self, decide: Any, *given: Any, **more: Any) -> Any:
        decided = decide(self.registry, *given, **more)
        assert not any(self.write(*decided.records))
        return decided.answer

    def write(self, *records: Any) -> list[str | None]:
        new = [(key.encode(), value and value.encode()) for key, value in records]
        self.topic += new
        return [self.registry.apply(*record) for record in new]

    def register(self, subject: str, schema: str | Schema, **more: Any) -> Any:
        posted = SubmittedSchema(Schema(schema) if isinstance(schema, str) else schema, **more)
        return self(decisions.register, lambda asked: list(map(answer, asked)), subject, posted)

    def restarted(self) -> Registry:
        """What another door reads after release 0.2 has compacted the topic."""
        found = Registry()
        for key, value in dict(self.topic).items():
            if value is not None:
                found.apply(key, value)
        return found


def refused(code: int, call: Any, *given: Any, **more: Any) -> None:
    with pytest.raises(RegistryError) as caught:
        call(*given, **more)
    assert caught.value.code == code


@pytest.fixture
def door() -> MemoryRegistry:
    return MemoryRegistry()


def test_a_schema_has_one_id_everywhere(door):
    first = door.register("a", record("x"))
    assert (first.id, first.number) == (1, 1)
    assert door.register("a", record("x")) == first
    assert door.register("b", record("x")).id == 1
    assert door.register("b", record()).id == 2
    assert door.register("b", record()).number == 2


def test_an_id_is_never_given_again(door):
    door.register("a", record("x"))
    door(decisions.delete_subject, "a", permanent=False)
    door(decisions.delete_subject, "a", permanent=True)
    refused(40403, decisions.schema_of, door.registry, 1)
    door.registry = door.restarted()
    assert door.register("a", record("y")).id == 2


@pytest.mark.parametrize(
    ("level", "wider", "narrower", "unlike_the_first"),
    [
        ("NONE", True, True, True),
        ("BACKWARD", True, False, True),
        ("BACKWARD_TRANSITIVE", True, False, False),
        ("FORWARD", False, True, True),
        ("FORWARD_TRANSITIVE", False, True, False),
        ("FULL", False, False, True),
        ("FULL_TRANSITIVE", False, False, False),
    ],
)
def test_levels(level, wider, narrower, unlike_the_first):
    def fits(*schemas: str) -> bool:
        door = MemoryRegistry()
        door(decisions.set_level, GLOBAL, {"compatibility": "NONE"})
        for schema in schemas[:-1]:
            door.register("s", schema)
        door(decisions.set_level, "s", {"compatibility": level.lower()})
        try:
            door.register("s", schemas[-1])
        except RegistryError as error:
            return error.code != 409
        return True

    number, text = record("a", default=0), record("a", kind="string", default="")
    assert fits(record("a"), record("a", kind="long")) == wider
    assert fits(record("a", kind="long"), record("a")) == narrower
    assert fits(number, record(), text) == unlike_the_first


def test_every_level_is_one_of_confluent(door):
    assert len(LEVELS) == 7
    refused(42203, door, decisions.set_level, "a", {"compatibility": "SOME"})
    refused(422, door, decisions.set_level, "a", {"compatibility": "FULL", "alias": "x"})


def test_deleting_takes_two_steps(door):
    door.register("a", record("x"))
    door.register("a", record())
    refused(40405, door, decisions.delete_subject, "a", permanent=True)
    refused(40407, door, decisions.delete_version, "a", "1", permanent=True)
    assert door(decisions.delete_version, "a", "1", permanent=False) == 1
    refused(40406, door, decisions.delete_version, "a", "1", permanent=False)
    refused(40402, decisions.version_of, door.registry, "a", "1")
    assert decisions.version_of(door.registry, "a", "1", deleted=True).id == 1
    assert decisions.schema_of(door.registry, 1)  # messages with this id can still be read
    assert door(decisions.delete_subject, "a", permanent=False) == [2]
    refused(40404, door, decisions.delete_subject, "a", permanent=False)
    refused(40401, decisions.version_of, door.registry, "a", "latest")
    assert door.registry.subjects() == []
    assert door.registry.subjects(deleted=True) == ["a"]
    assert door.register("a", record("x")).number == 3
    assert door(decisions.delete_version, "a", "1", permanent=True) == 1
    assert door.restarted().subjects() == ["a"]


def test_what_others_use_is_not_deleted(door):
    address = '{"type":"record","name":"Address","fields":[]}'
    door.register("address", address)
    reference = (Reference("Address", "address", 1),)
    user = record("home", kind="Address")
    refused(42201, door.register, "user", user)
    refused(42201, door.register, "user", Schema(user, references=(Reference("A", "address", 2),)))
    door.register("user", Schema(user, references=reference))
    refused(42206, door, decisions.delete_subject, "address", permanent=False)
    refused(42206, door, decisions.delete_version, "address", "latest", permanent=False)
    door(decisions.delete_subject, "user", permanent=False)
    assert door(decisions.delete_subject, "address", permanent=False) == [1]


SORTED = Schema('{"title":"t","type":"object"}', JSON)
UNSORTED = Schema('{"type":"object","title":"t"}', JSON)


def test_a_normalized_schema_finds_its_equal(door):
    first = door.register("a", UNSORTED)
    assert door.register("a", SORTED, normalize=True) == first
    assert door.register("a", SORTED).number == 2


def test_a_schema_that_is_stored_in_normal_form_is_found_by_its_equal(door):
    first = door.register("a", SORTED)
    assert door.register("a", UNSORTED) == first


def test_modes(door):
    door.register("a", record("x"))
    refused(42204, door, decisions.set_mode, "a", "some", force=False)
    door(decisions.set_mode, "a", "readonly", force=False)
    refused(42205, door.register, "a", record())
    assert door.register("a", record("x")).number == 1  # it changes nothing
    door.register("b", record())
    refused(42205, door.register, "c", record(), id=7)
    refused(42205, door, decisions.set_mode, GLOBAL, "IMPORT", force=False)
    door(decisions.set_mode, "c", "IMPORT", force=False)
    imported = door.register("c", record("z"), id=70, version=3)
    assert (imported.id, imported.number) == (70, 3)
    refused(42205, door.register, "c", record("q"), id=70)
    refused(42205, door.register, "c", record("q"), id=71, version=3)
    assert door.register("d", record("d")).id == 71


def test_settings_of_one_subject(door):
    refused(40408, decisions.setting, door.registry, "CONFIG", "a")
    refused(40409, decisions.setting, door.registry, "MODE", "a")
    door(decisions.set_level, "a", {"compatibility": "FULL"})
    assert decisions.level_of(door.registry, "a") == "FULL"
    assert decisions.level_of(door.restarted(), "a") == "FULL"
    assert decisions.level_of(door.registry, "b") == "BACKWARD"
    assert door(decisions.remove_setting, "CONFIG", "a") == {"compatibilityLevel": "FULL"}
    assert decisions.level_of(door.restarted(), "a") == "BACKWARD"


@pytest.mark.parametrize("wanted", ["0", "-2", "x", "1.0", "", "9" * 20])
def test_what_is_no_version_is_refused(door, wanted):
    door.register("a", record("x"))
    refused(42202, decisions.version_of, door.registry, "a", wanted)


def test_records_of_confluent_are_read():
    registry = Registry()
    value = {"subject": "a", "version": 1, "id": 5, "md5": "x", "schema": '"int"', "deleted": False}
    key = {"keytype": "SCHEMA", "subject": "a", "version": 1, "magic": 1}
    registry.apply(b'{"keytype":"NOOP","magic":0}', None)
    registry.apply(json.dumps(key).encode(), json.dumps(value).encode())
    assert registry.versions("a")[1].id == 5
    gone = {"keytype": "DELETE_SUBJECT", "subject": "a", "magic": 0}
    registry.apply(json.dumps(gone).encode(), b'{"subject":"a","version":1}')
    assert registry.subjects() == []
    for odd in (None, b"", b"{}", b"[]", b"1", b'{"keytype":1}', b'{"keytype":"SCHEMA"}'):
        registry.apply(odd, b"{")
        registry.apply(odd, b"{}")


@pytest.mark.parametrize(
    "schema",
    [
        Schema(record("a", kind="string", default=None)),
        Schema(record("a-b")),
        Schema('{"properties": {"a": {"required": true}}, "items": {"$ref": "http://x/y"}}', JSON),
        Schema("message A { int32 a = 1 [(unknown) = 1]; }", "PROTOBUF"),
    ],
    ids=range(4),
)
def test_a_schema_with_faults_is_imported_found_and_followed_but_not_taken_as_new(door, schema):
    refused(42201, door.register, "new", schema)
    door(decisions.set_mode, "old", "IMPORT", force=False)
    imported = door.register("old", schema, id=41)
    assert door.register("old", schema) == imported
    assert door.register("new", schema).id == 41
    wide = {"AVRO": record(), JSON: "{}", "PROTOBUF": "message A {}"}[schema.kind]
    assert door.register("new", Schema(wide, schema.kind)).number == 2


def test_a_setting_that_does_not_change_is_not_stored(door):
    for _ in range(2):
        door(decisions.set_level, "a", {"compatibility": "FULL"})
    assert len(door.topic) == 1
