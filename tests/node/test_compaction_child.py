"""Only a compaction that is worth the start of a process gets one."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.broker.maintenance import compaction
from aegis_cluster.node import compaction_child
from tests.waiting import WAIT_MAX_S


@pytest.mark.parametrize("is_small", [True, False])
def test_a_small_compaction_starts_no_process(is_small, tmp_path, monkeypatch):
    monkeypatch.setattr(compaction, "EVERY_MS", 50)
    monkeypatch.setattr(compaction, "SEGMENT_BYTES", 1_000)
    if not is_small:
        monkeypatch.setattr(compaction_child, "FEW_RECORDS_BYTES", 100)
    modules = []
    command = compaction_child.children.python_command
    monkeypatch.setattr(
        compaction_child.children,
        "python_command",
        lambda module, *rest, **options: (
            modules.append(module) or command(module, *rest, **options)
        ),
    )

    async def work():
        async with StreamingEngine.open(tmp_path) as engine, asyncio.timeout(WAIT_MAX_S):
            await engine.create_topic("prices", partitions=1, cleanup="compact")
            for number in range(12):
                await engine.publish("prices", f"{number:500}", key="tea")
            while len(await engine.history("prices", 100)) == 12:  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    asyncio.run(work())
    assert (compaction_child.__name__ not in modules) == is_small
