"""A feed of changes is a source, even with changes that are not selected or cannot be decoded."""

from __future__ import annotations

import asyncio
import json
from datetime import timedelta
from typing import Any

from aegis_cluster.client.read.subscriber import MessageBatch
from aegis_cluster.stream import PROCESSING_TIME, Count, StreamProcessor, changes
from aegis_cluster.stream.runtime.task import Task
from aegis_cluster.stream.stores.state import MemoryStore
from aegis_cluster.wire.records import RecordColumns

MINUTE = timedelta(minutes=1)


def change(table: str, time_ms: int) -> dict[str, Any]:
    source = {"db": "shop", "table": table, "connector": "sqlite", "lsn": 1, "sequence": 1}
    return {"source": source | {"ts_ms": time_ms}, "op": "c", "before": None, "after": {"id": 1}}


def worked(rows: list[tuple[int, Any]], now_ms: int = 0, **source: Any) -> Task:
    """Return a task that has counted users by the minute, for changes with these times."""
    app = StreamProcessor(None, "app", on_error="skip")
    users = app.source(changes("feed", "users"), **source)
    users.window(MINUTE, grace=0).aggregate(Count()).sink("out")
    task = Task(app.topology, "feed", 0, MemoryStore(), on_error="skip")
    times, values = [time for time, _ in rows], [value for _, value in rows]
    keys = ['{"id":1}'] * len(rows)
    offsets = [*range(len(rows))]
    encoded = [json.dumps(value).encode() for value in values]
    stored = RecordColumns(offsets, times, [key.encode() for key in keys], encoded, None)
    batch = MessageBatch("feed", 0, offsets, times, [*keys], values, stored)
    asyncio.run(task.process(batch, now_ms))
    return task


def results(task: Task) -> list[Any]:
    return [value for sent in task.take().sent for value in sent.batch.values]


def test_an_invalid_change_does_not_affect_the_others() -> None:
    good = [(time, change("users", time)) for time in (1_000, 2_000, 60_000)]
    task = worked([good[0], (1_500, {"not": "a change"}), *good[1:]])
    assert results(task) == [2]
    assert task.context.failures == 1


def test_changes_of_other_tables_advance_event_time() -> None:
    task = worked([(1_000, change("users", 1_000)), (70_000, change("orders", 70_000))])
    assert results(task) == [1]
    assert task.time.watermark == 70_000


def test_a_feed_uses_the_event_time_that_its_source_sets() -> None:
    task = worked([(1_000, change("users", 1_000))], 90_000, timestamp=PROCESSING_TIME)
    assert task.time.watermark == 90_000
    task = worked([(5_000, change("users", 5_000))], timestamp=lambda value: value["after"]["id"])
    assert task.time.watermark == 1_000
