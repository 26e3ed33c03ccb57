"""The roles of topics and the fields of the metadata are each declared in one place."""

import asyncio
from dataclasses import fields, replace

import msgpack
import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.basics.topic_roles import PROCESSOR, USER
from aegis_cluster.cluster.metadata_table import MetadataTable, TableLoader
from aegis_cluster.cluster.stored_fields import declarations
from aegis_cluster.stream import StreamProcessor


def test_every_field_of_the_metadata_says_how_it_is_saved_and_restored():
    declared = declarations(MetadataTable)
    assert vars(MetadataTable()).keys() - declared.keys() == {"changed_topics", "changed_logs"}
    assert len(declared) == len(fields(MetadataTable))


def test_a_restore_keeps_the_numbers_and_forgets_the_moves():
    table, loader = (
        MetadataTable(index=9, next_log_id=7, move_rate=5, factors={"t": 3}),
        TableLoader(),
    )
    for chunk in table.slices():
        loader.add(msgpack.unpackb(msgpack.packb(chunk)))
    assert (loader.table.move_rate, loader.table.factors) == (5, {"t": 3})
    restored = loader.table.restored()
    assert (restored.index, restored.next_log_id, restored.move_rate) == (0, 7, 0)


@pytest.mark.slow
def test_a_users_topic_with_the_name_and_settings_of_a_processors_stays_the_users(tmp_path):
    async def topics():
        async with StreamingEngine.open(tmp_path) as engine:
            await engine.create_topic("game.progress", partitions=2, retention="1h")
            await engine.create_topic("out")
            app = StreamProcessor(engine, "app")
            app.source("game.progress").sink("out")
            await (await app.start()).stop()
            return dict(engine.cluster.metadata.topics)

    found = asyncio.run(topics())
    assert found["game.progress"].role is USER
    assert {info.role for name, info in found.items() if name.startswith("app.")} == {PROCESSOR}
    assert replace(found["app.progress"], token="ab12").role is PROCESSOR, "of an older client"
