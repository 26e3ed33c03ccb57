"""State is restored from its changelog in several parts, while the restoring processes crash."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import Message, StreamingEngine, TopicConfig
from aegis_cluster.ids import TopicPartition
from aegis_cluster.stream.stores import changelog
from aegis_cluster.stream.stores.changelog import record_key, restore
from aegis_cluster.stream.stores.sqlite_store import SqliteStore
from aegis_cluster.wire import fingerprint
from tests.planted import assert_found, fails, replacing

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.timeout(300)

WAIT_MAX_S = 60.0
KEYS = 60
VALUE_BYTES = 300_000
"""Values of this size need several responses, and a part is written after each."""
ROWS_OF_A_PART = 5


class Died(Exception):
    """The process crashes here."""


async def check(engine: StreamingEngine, name: str, path: Path) -> None:
    """Let each process restore one more part than the one before and crash, until one finishes."""
    await engine.create_topic(name, TopicConfig(cleanup="compact"))
    keys = [b"%03d" % number for number in range(KEYS)]
    for key in keys:
        await engine.publish(name, Message(record_key(key).decode(), bytes(VALUE_BYTES)))
    place, deaths = TopicPartition(name, 0), 0
    while True:
        store = SqliteStore(path, name)
        take, parts = store.load, 0

        def load(*arguments: Any, take: Any = take, may: int = deaths) -> None:
            nonlocal parts
            if parts > may:
                raise Died
            parts += 1
            take(*arguments)

        store.load = load  # type: ignore[method-assign]
        try:
            await restore(engine.cluster, place, store, lambda _: None, WAIT_MAX_S)
            break
        except Died:
            deaths += 1
        finally:
            found = [key for key, _ in store.scan(b"", b"\xff")]
            store.close()
    assert deaths >= 2, "the state must be restored in several parts"
    assert found == keys, "the restored state lacks keys"


def restored(path: Path) -> None:
    async def work() -> None:
        async with StreamingEngine.open(path / "node") as engine:
            await check(engine, "state", path / "store")

    asyncio.run(work())


@pytest.fixture(autouse=True)
def _small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(changelog, "STREAM_RESTORE_ROWS", ROWS_OF_A_PART)


def test_an_interrupted_restore_continues_without_losing_keys(tmp_path: Path) -> None:
    restored(tmp_path)


def test_a_partial_restore_that_is_marked_as_complete_is_detected(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    """The planted mistake marks the first part as the whole state."""
    right = SqliteStore.load

    def load(self: SqliteStore, rows: Any, checkpoint: int, known_ms: Any, seen: int) -> None:
        right(self, rows, KEYS, known_ms, fingerprint.of_time(fingerprint.time_of(seen)))

    is_found = fails(lambda: restored(tmp_path_factory.mktemp("run")))
    assert_found(replacing(SqliteStore, "load", load), is_found)
