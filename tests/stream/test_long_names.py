"""An application may have the longest possible id and topic names."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import Message, Offset, StreamingEngine, SubscribeConfig, TopicConfig
from aegis_cluster.errors import ConfigError
from aegis_cluster.limits import TOPIC_NAME_CHARS_MAX
from aegis_cluster.stream import Count, StreamProcessor
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from pathlib import Path

APPLICATION, SOURCE, RESULTS = (sign * TOPIC_NAME_CHARS_MAX for sign in "ast")
ALL = SubscribeConfig(start=Offset.EARLIEST)


def initial(value: Any) -> str:
    return str(value["name"][0])


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_longest_names_leave_space_for_derived_topics_and_files(tmp_path: Path) -> None:
    async def counted() -> tuple[list[tuple[str, int]], list[Any]]:
        async with StreamingEngine.open(tmp_path / "data") as engine:
            await engine.create_topic(SOURCE, TopicConfig(partitions=2))
            await engine.create_topic(RESULTS)
            app = StreamProcessor(
                engine, APPLICATION, on_error="dead_letter", state_dir=tmp_path / "state"
            )
            app.source(SOURCE).key_by(initial).aggregate(Count(), name="c" * 249).sink(RESULTS)
            rows = [{"name": "Ann"}, {"no name": ""}, {"name": "Alf"}]
            await engine.publish_many(SOURCE, [Message(payload=row, key="k") for row in rows])
            async with await app.start():
                found = []
                async with engine.subscribe(RESULTS, ALL) as results:
                    while not found or found[-1][1] < 2:
                        found += [(m.key, m.payload) for m in await results.poll(10)]
                async with engine.subscribe(app.dead_letter_topic, ALL) as dead:
                    letters = [
                        message.payload for message in await dead.poll(10, timeout=WAIT_MAX_S)
                    ]
            return found, letters

    found, letters = asyncio.run(counted())
    assert found[-1] == ("A", 2)
    assert letters == [{"no name": ""}]


def test_an_application_id_longer_than_a_topic_name_is_refused() -> None:
    with pytest.raises(ConfigError, match="up to 249 letters"):
        StreamProcessor(None, "a" * (TOPIC_NAME_CHARS_MAX + 1))
