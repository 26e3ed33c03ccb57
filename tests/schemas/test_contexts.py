"""An id has its own meaning in each context of the registry."""

import json

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.schemas import decisions
from aegis_cluster.schemas.jobs import source_of
from aegis_cluster.schemas.model import Schema, Version
from aegis_cluster.schemas.records import version_record
from aegis_cluster.testing import simulated
from chaos.gateways.schemas.http_client import ask
from chaos.gateways.schemas.model import Refused
from tests.schemas.test_decisions import MemoryRegistry, refused
from tests.schemas.test_ids import address, customer, erase
from tests.schemas.written import avro, record


@pytest.mark.slow
@pytest.mark.usefixtures("quiet")
def test_imported_schemas_are_found_under_their_own_subjects():
    schemas = {name: record("R", **{name: "int"}) for name in ("eu", "us")}

    async def main():
        for name, schema in schemas.items():
            await ask("node-1", "PUT", f"/mode/:.{name}:", {"mode": "IMPORT"})
            body = {"schema": json.dumps(schema), "id": 1, "version": 1}
            await ask("node-1", "POST", f"/subjects/:.{name}:{name}-value/versions", body)
        assert await ask("node-1", "GET", "/contexts") == [".", ".eu", ".us"]
        for hint in ("", "other-value", ":.asia:"):
            with pytest.raises(Refused):
                await ask("node-1", "GET", f"/schemas/ids/1?subject={hint}")
        async with StreamingEngine.connect(world.bootstrap) as engine:
            for name, schema in schemas.items():
                for hint in (f":.{name}:", f":.{name}:{name}-value", f"{name}-value"):
                    answer = await ask("node-1", "GET", f"/schemas/ids/1?subject={hint}")
                    assert json.loads(answer["schema"]) == schema
                await engine.create_topic(name)
                await engine.publish(name, avro(schema, {name: 7}))
                assert (await engine.find(name))[0].payload == {name: 7}

    with simulated(1) as world:
        world.run(main())


def copied(*versions):
    door = MemoryRegistry()
    assert not any(door.write(*(version_record(Version(*each)) for each in versions)))
    return door


SHARED = [("address", 1, 1, Schema(address(1))), (":.b:address", 1, 1, Schema(address(2)))]


def test_a_reference_stays_in_its_context():
    registry = copied(*SHARED, ("c", 1, 2, customer()), (":.b:c", 1, 2, customer())).registry
    for subject, size in ("", 1), (":.:c", 1), (":.b:c", 2):
        source = source_of(decisions.schema_of(registry, 2, subject), registry)
        assert source.references == (("A", address(size)),)


def test_an_id_gets_no_second_meaning_within_a_context():
    door = MemoryRegistry()
    door(decisions.set_mode, "", "IMPORT", force=False)
    door.register("a", address(1), id=1)
    door.register(":.b:a", address(2), id=1)
    refused(42205, door.register, ":.b:other", address(3), id=1)
    assert door.register("other", address(2)).id == 2
    erase(door, "a")
    refused(40403, decisions.schema_of, door.registry, 1)


def test_a_version_that_release_0_3_has_acknowledged_stays():
    door = copied(*SHARED, (":.b:address", 1, 2, Schema(address(3))))
    assert door.registry.version(":.b:address", 1).id == 2
