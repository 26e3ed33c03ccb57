"""An embedded engine works with a low limit on open files."""

from __future__ import annotations

import asyncio
import os
import resource
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from aegis_cluster import StreamingEngine, TopicConfig
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT = Path(__file__).parents[2]
PARTITIONS = 60

UNDER_A_HARD_LIMIT = """
import asyncio, resource, sys
from aegis_cluster import StreamingEngine, TopicConfig
from aegis_cluster.errors import InvalidTopic

resource.setrlimit(resource.RLIMIT_NOFILE, (180, 180))

async def main():
    async with StreamingEngine.open(sys.argv[1], request_timeout=20) as engine:
        await engine.create_topic("first", TopicConfig(partitions=60))
        try:
            await engine.create_topic("second", TopicConfig(partitions=60))
        except InvalidTopic as error:
            print(error)
        try:
            await engine.alter_topic("first", partitions=120)
        except InvalidTopic as error:
            print(error)
        await engine.publish_many("first", list(range(600)))
        print(sum(one.high_watermark for one in (await engine.offsets("first")).values()))

asyncio.run(main())
"""


@pytest.fixture
def few_files() -> Iterator[int]:
    """Set the soft limit to a few more files than this process has open."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    soft = len(os.listdir("/dev/fd")) + PARTITIONS // 2
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, before[1]))
    yield soft
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


@pytest.mark.slow
def test_an_engine_can_have_more_partitions_than_the_soft_limit_allows(
    tmp_path: Path, few_files: int
) -> None:
    """The engine raises the soft limit when it needs more files."""

    async def stored() -> int:
        async with StreamingEngine.open(tmp_path, request_timeout=WAIT_MAX_S) as engine:
            await engine.create_topic("t", TopicConfig(partitions=PARTITIONS))
            await engine.publish_many("t", list(range(600)))
            return sum(offsets.high_watermark for offsets in (await engine.offsets("t")).values())

    assert asyncio.run(stored()) == 600
    assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] > few_files


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(300)
def test_a_topic_beyond_the_hard_limit_is_refused_and_the_others_still_work(tmp_path: Path) -> None:
    command = [sys.executable, "-c", UNDER_A_HARD_LIMIT, str(tmp_path)]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    assert done.returncode == 0, done.stderr
    second, more, count = done.stdout.splitlines()
    assert second.startswith("Topic 'second' asks for 60 partitions more")
    assert more.startswith("Topic 'first' asks for 60 partitions more")
    assert "ulimit -n" in second
    assert count == "600"
