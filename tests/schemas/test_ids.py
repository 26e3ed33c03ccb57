"""No request and no record gives an id a second meaning."""

from __future__ import annotations

import json
import random
from contextlib import suppress

import pytest

from aegis_cluster.schemas import decisions
from aegis_cluster.schemas.jobs import source_of
from aegis_cluster.schemas.model import Reference, RegistryError, Schema, Version
from aegis_cluster.schemas.records import Record, removal, version_record
from aegis_cluster.schemas.registry import GLOBAL
from tests.schemas.test_decisions import MemoryRegistry, record, refused

LAST_ID = '{"keytype":"LAST_ID","magic":0}'


def address(size):
    return json.dumps({"type": "fixed", "name": "Address", "size": size})


def customer(version=1):
    return Schema(record("home", kind="Address"), references=(Reference("A", "address", version),))


def erase(door, subject):
    for permanent in (False, True):
        door(decisions.delete_subject, subject, permanent=permanent)


def test_what_a_deleted_schema_refers_to_stays():
    door = MemoryRegistry()
    door.register("address", address(1))
    door.register("customer", customer())
    door(decisions.delete_subject, "customer", permanent=False)
    refused(42206, erase, door, "address")
    door(decisions.delete_subject, "customer", permanent=True)
    door(decisions.delete_subject, "address", permanent=True)


def test_a_version_is_kept_for_a_later_one_of_its_own_subject():
    door = MemoryRegistry()
    door(decisions.set_level, GLOBAL, {"compatibility": "NONE"})
    door.register("address", address(1))
    door.register("address", customer())
    refused(42206, door, decisions.delete_version, "address", "1", permanent=False)
    erase(door, "address")
    assert door.restarted().subjects(deleted=True) == []


def test_a_removed_id_is_imported_only_with_its_meaning():
    door = MemoryRegistry()
    door.register("address", address(1))
    door.register("customer", customer())
    erase(door, "customer")
    erase(door, "address")
    door(decisions.set_mode, GLOBAL, "IMPORT", force=False)
    refused(42205, door.register, "address", address(2), id=1)
    door.register("address", address(2), id=9)
    refused(42205, door.register, "customer", customer(), id=2)
    erase(door, "address")
    door.register("address", address(1), id=1)
    door.register("customer", customer(), id=2)
    door.register("unused", '"int"', id=5)


def test_the_latest_version_of_a_reference_is_the_one_at_that_time():
    door = MemoryRegistry()
    refused(42201, door.register, "customer", customer(-1))
    door.register("address", address(1))
    first = door.register("customer", customer(-1))
    assert first.schema.references == customer(1).references
    assert door.register("customer", customer(-1)) == first


def test_what_release_0_2_has_acknowledged_stays():
    """It removed what deleted schemas refer to, and let a removed id be imported."""
    door, old = MemoryRegistry(), Version("address", 1, 1, Schema(address(1)), is_deleted=True)
    door.write(
        version_record(old),
        version_record(Version("customer", 1, 2, customer(), is_deleted=True)),
        Record(LAST_ID, '{"id":3}'),
        removal(old),
        version_record(Version("new", 1, 1, Schema('"int"'))),
    )
    assert decisions.schema_of(door.registry, 1).text == '"int"'
    assert door.register("address", address(2)).number == 2
    door(decisions.set_mode, GLOBAL, "IMPORT", force=True)
    refused(42205, door.register, "other", '"long"', id=3)
    refused(42205, door.register, "address", address(3), id=8, version=1)


@pytest.mark.parametrize("name", ["CONFIG", "MODE"])
@pytest.mark.parametrize("value", ["1", "[]", '{"mode": [], "compatibilityLevel": {}}'])
def test_a_malformed_setting_is_ignored_with_a_reason(name, value):
    door = MemoryRegistry()
    assert door.registry.apply(json.dumps({"keytype": name}).encode(), value.encode())
    assert door.register("a", '"int"').id == 1


@pytest.mark.parametrize("seed", range(20))
def test_ids_keep_their_meanings_among_random_requests_and_copied_records(seed):
    rng, door, meanings = random.Random(seed), MemoryRegistry(), {}
    door(decisions.set_level, GLOBAL, {"compatibility": "NONE"})
    for _ in range(200):
        subject, number = rng.choice(["address", "customer"]), rng.randint(1, 3)
        schema = rng.choice([Schema(address(number)), customer(rng.randint(1, 2))])
        copied = Version(subject, number, rng.randint(1, 12), schema, rng.random() < 0.5)
        for_good = {"permanent": rng.random() < 0.5}
        with suppress(RegistryError):
            match rng.randrange(8):
                case 0:
                    door.register(subject, schema)
                case 1:
                    door(decisions.set_mode, subject, "IMPORT", force=True)
                    door.register(subject, schema, id=copied.id, version=number)
                case 2 | 3:
                    door(decisions.delete_subject, subject, **for_good)
                case 4:
                    door(decisions.delete_version, subject, str(number), **for_good)
                case 5:
                    door.write(removal(copied))
                case _:
                    door.write(version_record(copied))
        for schema_id in range(1, door.registry.last_id + 1):
            for user in door.registry.users_of(schema_id):
                with suppress(RegistryError):  # a copy may lack what it refers to
                    meaning = source_of(user.schema, door.registry)
                    assert meanings.setdefault(schema_id, meaning) == meaning
    assert len(meanings) > 3
