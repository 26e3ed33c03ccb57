"""The processes that parse and compare schemas."""

from __future__ import annotations

import asyncio
import json

import pytest

from aegis_cluster.schemas import workers
from aegis_cluster.schemas.jobs import SchemaJob, SchemaSource

pytestmark = pytest.mark.processes


def endless() -> SchemaJob:
    """Each level of this default doubles the work of checking it."""
    kinds = {"type": "record", "name": "B", "fields": [{"name": "a", "type": ["A", "B"]}]}
    inner = {"type": "record", "name": "A", "fields": [{"name": "a", "type": ["A", kinds]}]}
    default = json.loads('{"a":' * 80 + "0" + "}" * 80)
    field = {"name": "a", "type": inner, "default": default}
    text = json.dumps({"type": "record", "name": "R", "fields": [field]})
    return SchemaJob("text", (SchemaSource("AVRO", text, ()),))


def test_a_schema_that_takes_too_long_holds_up_no_other_and_is_refused(monkeypatch):
    quick = SchemaJob("text", (SchemaSource("AVRO", '{"type": "int"}', ()),))

    async def run() -> None:
        pool = workers.Workers()
        monkeypatch.setattr(workers, "WORK_S", 200)
        slow = asyncio.create_task(pool.answer(endless()))
        assert (await pool.answer(quick)).texts == ('"int"',)
        assert not slow.done()
        slow.cancel()
        monkeypatch.setattr(workers, "WORK_S", 0.1)
        assert "cannot be examined within" in (await pool.answer(endless())).failure
        await pool.close()

    asyncio.run(run())
