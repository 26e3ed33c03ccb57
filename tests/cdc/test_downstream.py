"""Whole transactions, mirrors and outboxes are built on a feed."""

from __future__ import annotations

import asyncio
import json
import random
import sqlite3
from contextlib import closing
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, ClassVar

import pytest

from aegis_cluster import Offset, StreamingEngine, SubscribeConfig, TopicConfig, cdc, sync
from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.cdc import (
    CDCConfig,
    CDCEngine,
    ChangeSource,
    ChangeSubscription,
    Insert,
    Operation,
    OutboxConfig,
    OutboxRouter,
    Position,
    SourceError,
    SourceUnavailable,
    SQLiteSource,
    SQLiteTarget,
)
from aegis_cluster.cdc.envelope import RowChange, encode_row_key
from aegis_cluster.cdc.mirror.mirror import Mirror
from aegis_cluster.client.delivery import DeliveryTracker
from aegis_cluster.client.message import ReceivedMessage
from aegis_cluster.client.read.subscribe_config import AckMode
from aegis_cluster.client.reporter import Reporter
from aegis_cluster.client.service import BackgroundPart
from aegis_cluster.client.session import BackgroundActivity
from aegis_cluster.config import StreamingConfig
from aegis_cluster.errors import (
    ConfigError,
    MemberFenced,
    Misuse,
    OutcomeUnknown,
    ProducerFenced,
    Refused,
    TransactionAborted,
)
from aegis_cluster.wire.partitioner import partition_for
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

OUTBOX = "CREATE TABLE outbox (id INTEGER PRIMARY KEY, aggregatetype, aggregateid, type, payload)"


def run(path: Path, work: Callable[[StreamingEngine], Awaitable[Any]]) -> Any:
    async def opened() -> Any:
        async with asyncio.timeout(WAIT_MAX_S), StreamingEngine.open(path / "data") as engine:
            return await work(engine)

    return asyncio.run(opened())


def rows(path: Path, table: str) -> list[Any]:
    """Return the rows of a table, or an empty list if there is no such table yet."""
    with closing(sqlite3.connect(path)) as connection:
        try:
            return sorted(connection.execute(f"SELECT * FROM {table}").fetchall(), key=repr)
        except sqlite3.OperationalError:
            return []


def record(
    op: str, lsn: int, key: Any = None, *, partition: int = 0, is_last: bool = False
) -> ReceivedMessage:
    """Return a record as a PostgreSQL feed has it, for a table with only a key column."""
    row = None if key is None else {"at": key}
    source = ChangeSource("shop", "public", "events", "postgresql")
    change = RowChange(source, op, (lsn, 0), 0, row, None, row, is_last=is_last)
    return ReceivedMessage(
        key=change.record_key, payload=json.loads(change.record_value("shop", 0)),
        topic="shop", partition=partition, offset=lsn,
    )  # fmt: skip


def test_a_cancelled_read_keeps_the_transaction_whole() -> None:
    class Feed:
        """Stands in for an engine and its subscriber."""

        is_closed = False
        settings = StreamingConfig()
        session = SimpleNamespace(reporter=Reporter(lambda: None))
        positions: ClassVar = {}

        def __init__(self) -> None:
            delivery = DeliveryTracker()
            buffer = SimpleNamespace(to_repeat=delivery.take_back)
            self.consumer = SimpleNamespace(delivery=delivery, buffer=buffer)
            self.batches: asyncio.Queue[list[ReceivedMessage]] = asyncio.Queue()

        def subscribe(self, *_: Any, **__: Any) -> Feed:
            return self

        async def offsets(self, _: str) -> dict[int, None]:
            return {0: None}

        async def poll(self, *_: Any, **__: Any) -> list[ReceivedMessage]:
            return await self.batches.get()

    async def work() -> None:
        feed: Any = Feed()
        config = CDCConfig(snapshot=False)
        changes = ChangeSubscription(feed, "shop", ["*"], config, lambda: None, None)
        steps = changes.transactions()
        feed.batches.put_nowait([record("c", 1, "a")])
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(steps), 0.05)
        feed.batches.put_nowait([record("c", 2, "b", is_last=True)])
        assert [change.key for change in await anext(steps)] == [{"at": "a"}, {"at": "b"}]

    asyncio.run(work())


def test_subscribers_get_whole_transactions(
    tmp_path: Path, shop: Path, connection: sqlite3.Connection
) -> None:
    named = CDCConfig(name="audit", ack_mode=AckMode.MANUAL, snapshot=False)

    async def work(engine: StreamingEngine) -> None:
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc:
            async with cdc.subscribe("*") as changes:
                first = await anext(changes.transactions())
                assert [change.key for change in first] == [{"id": 1}, {"id": 2}]
                assert all(change.is_snapshot for change in first)
            async with cdc.subscribe("users", named) as changes:
                steps = changes.transactions()
                for number in range(3):
                    connection.execute("BEGIN")
                    for row in range(5):
                        connection.execute(
                            "INSERT INTO users (name) VALUES (?)", (f"{number}/{row}",)
                        )
                        connection.execute("INSERT INTO orders (amount) VALUES (1)")
                    connection.execute("COMMIT")
                    found = await anext(steps)
                    assert len(found) == 5
                    assert {change.source.table for change in found} == {"users"}
                    if number == 0:
                        await found.ack()
            async with cdc.subscribe("users", named) as changes:
                again = await anext(changes.transactions())
                first_row = again.changes[0]
                assert isinstance(first_row, Insert)
                assert first_row.new_row["name"] == "1/0"
            with pytest.raises(Misuse, match="MANUAL"):
                await anext(cdc.subscribe("*", CDCConfig(name="x")).transactions())

    run(tmp_path, work)


def test_transactions_without_a_selected_table_are_acknowledged(
    tmp_path: Path, shop: Path, connection: sqlite3.Connection
) -> None:
    """Otherwise a subscriber to a quiet table would never move its offset."""
    named = CDCConfig(name="audit", ack_mode=AckMode.MANUAL, snapshot=False)

    async def work(engine: StreamingEngine) -> None:
        group = engine.group("audit")
        async with (
            CDCEngine(engine, SQLiteSource(shop)) as cdc,
            cdc.subscribe("users", named) as changes,
        ):
            waiting = asyncio.ensure_future(anext(changes.transactions()))
            connection.execute("INSERT INTO orders (amount) VALUES (1)")
            left = {0: 1}
            while not left or any(left.values()):
                await asyncio.sleep(0.02)
                left = {place.partition: lag for place, lag in (await group.lag()).items()}
            waiting.cancel()
            await asyncio.wait([waiting])

    run(tmp_path, work)


@pytest.mark.parametrize("partitions", [1, 3])
def test_a_mirror_applies_every_change_once_after_any_crash(
    tmp_path: Path,
    shop: Path,
    connection: sqlite3.Connection,
    partitions: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("aegis_cluster.cdc.feed_follower.RESTARTS", Backoff(0.01, 0.01))
    rng = random.Random(partitions)
    copy = tmp_path / "copy.db"
    connection.execute("CREATE TABLE notes (x, y)")

    class Dying(Mirror):
        def _apply(self, messages: Any) -> None:
            """Sometimes interrupt the transaction in the middle."""
            some = messages[: rng.randint(1, len(messages))]
            before = self._change
            left = [rng.randint(0, 2 * len(some))]

            def change(event: Any) -> None:
                left[0] -= 1
                if left[0] == 0:
                    raise sqlite3.OperationalError("database is locked")
                before(event)

            self._change = change  # type: ignore[method-assign,assignment]
            try:
                super()._apply(some)
            finally:
                del self._change
            if len(some) < len(messages):
                super()._apply(messages[len(some) :])

    async def work(engine: StreamingEngine) -> None:
        topic = TopicConfig(partitions=partitions)
        async with CDCEngine(engine, SQLiteSource(shop), topic=topic) as cdc:
            for turn in range(3):
                for _ in range(30):
                    key = rng.randrange(20)
                    connection.execute(
                        "INSERT OR REPLACE INTO users (id, name) VALUES (?, ?)", (key, turn)
                    )
                    connection.execute("DELETE FROM users WHERE id = ?", (rng.randrange(20),))
                    connection.execute("INSERT INTO notes VALUES (?, ?)", (key, b"y"))
                    connection.execute(
                        "DELETE FROM notes WHERE rowid ="
                        " (SELECT max(rowid) FROM notes WHERE x = ?)",
                        (rng.randrange(20),),
                    )
                if turn == 1:
                    connection.execute("ALTER TABLE users ADD COLUMN more DEFAULT 7")
                async with Dying(engine, cdc.feed, SQLiteTarget(copy), ["*"]) as mirror:
                    while any(
                        rows(copy, table) != rows(shop, table) for table in ("users", "notes")
                    ):
                        await mirror.caught_up()
            assert rows(copy, "users") == rows(shop, "users")
            assert rows(copy, "notes") == rows(shop, "notes")

    run(tmp_path, work)


def test_mirrors_of_different_tables_can_share_a_target(tmp_path: Path, shop: Path) -> None:
    """A table that is new to the target is read from the beginning of the feed."""
    copy = tmp_path / "copy.db"

    async def work(engine: StreamingEngine) -> None:
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc:
            for tables in (["users"], ["orders"], ["users", "notes"]):
                async with cdc.apply_to(SQLiteTarget(copy), tables) as mirror:
                    await mirror.caught_up()
                    assert mirror.applied == (0 if tables[0] == "users" and tables[1:] else 2)

    with closing(sqlite3.connect(shop)) as connection, connection:
        connection.execute("INSERT INTO orders VALUES (1, 1, 1.5), (2, 1, 2.5)")
    run(tmp_path, work)
    assert rows(copy, "users") == rows(shop, "users")
    assert rows(copy, "orders") == rows(shop, "orders")


def test_a_mirror_with_another_table_pattern_does_not_start_again(
    tmp_path: Path, shop: Path
) -> None:
    """Otherwise old values would return for a while, and rows without a key would be duplicated."""

    async def work(engine: StreamingEngine) -> None:
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc:
            for path, runs in (
                (tmp_path / "a.db", {"*": 3, "users": 0, "[ou]*": 0}),
                (tmp_path / "b.db", {"users": 2, "*": 1, "orders": 0}),
            ):
                for tables, count in runs.items():
                    async with cdc.apply_to(SQLiteTarget(path), tables) as mirror:
                        await mirror.caught_up()
                        assert mirror.applied == count

    with closing(sqlite3.connect(shop)) as connection, connection:
        connection.execute("INSERT INTO orders VALUES (1, 1, 1.5)")
    run(tmp_path, work)


def test_a_mirror_refuses_a_recreated_feed(
    tmp_path: Path, shop: Path, connection: sqlite3.Connection
) -> None:
    """The offsets in the target belong to the deleted feed."""

    async def work(engine: StreamingEngine) -> None:
        target = SQLiteTarget(tmp_path / "copy.db")
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc, cdc.apply_to(target) as mirror:
            await mirror.caught_up()
        await engine.delete_topic("shop")
        connection.execute("DELETE FROM users WHERE id = 1")
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc:
            with pytest.raises(SourceError, match="another feed shop"):
                async with cdc.apply_to(target) as mirror:
                    await mirror.caught_up()
            with closing(sqlite3.connect(tmp_path / "copy.db")) as copy, copy:
                copy.execute("DELETE FROM users")
                copy.execute("DELETE FROM aegis_cdc_offsets")
            async with cdc.apply_to(target) as mirror:
                await mirror.caught_up()

    run(tmp_path, work)
    assert rows(tmp_path / "copy.db", "users") == rows(shop, "users")


def test_tables_with_one_name_in_two_schemas_are_not_mixed(tmp_path: Path) -> None:
    target = SQLiteTarget(tmp_path / "copy.db")
    engine: Any = None  # the mirror does not use it here
    mirror = Mirror(engine, "shop", target, ["*"])
    target.open()
    try:
        for schema in ("ann", "bob"):
            source = ChangeSource("shop", schema, "users", "postgresql")
            change = Insert(
                source=source, position=Position(1, 0), timestamp=datetime.now(UTC), key={"id": 1},
                new_row={"id": 1, "name": schema},
            )  # fmt: skip
            if schema == "ann":
                mirror._change(change)
                continue
            with pytest.raises(SourceError, match=r"Mirror each separately: 'bob\.users'"):
                mirror._change(change)
    finally:
        target.close()
    assert rows(tmp_path / "copy.db", "users") == [(1, "ann")]


def test_a_truncate_may_reach_each_partition_at_another_time(tmp_path: Path) -> None:
    """The keys of the rows have types that SQLite lacks."""
    count, target = 3, SQLiteTarget(tmp_path / "copy.db")
    engine: Any = None  # the mirror does not use it here
    mirror = Mirror(engine, "shop", target, ["*"])

    def message(op: str, lsn: int, key: Any = None, partition: int | None = None) -> Any:
        place = (
            partition_for(encode_row_key({"at": key}), count) if partition is None else partition
        )
        return record(op, lsn, key, partition=place)

    days = [datetime(2024, 1, day, tzinfo=UTC) for day in range(1, 20)]
    target.open()
    try:
        mirror._apply([message("c", lsn, day) for lsn, day in enumerate(days, 1)])
        mirror._apply([message("t", 100, partition=0), message("c", 101, days[0], 0)])
        # This partition has not delivered the truncate yet.
        mirror._apply([message("c", 99, days[1], 1)])
        mirror._apply([message("t", 100, partition=1), message("t", 100, partition=2)])
    finally:
        target.close()
    assert rows(tmp_path / "copy.db", "events") == [(days[0].isoformat(),)]


def test_a_mirror_waits_for_an_unavailable_target(
    tmp_path: Path, shop: Path, connection: sqlite3.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aegis_cluster.cdc.feed_follower.RESTARTS", Backoff(0.01, 0.01))
    copy = tmp_path / "copy.db"

    class Away(SQLiteTarget):
        tries = 0

        def open(self) -> None:
            self._answer()
            super().open()

        def move_offset(self, key: str, partition: int, offset: int) -> None:
            self._answer()
            super().move_offset(key, partition, offset)

        def _answer(self) -> None:
            if self.tries > 0:
                self.tries -= 1
                raise SourceUnavailable("It does not answer.")

    async def work(engine: StreamingEngine) -> None:
        target = Away(copy)
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc, cdc.apply_to(target) as mirror:
            await mirror.caught_up()
            target.tries = 5
            connection.execute("INSERT INTO users VALUES (3, 'Cy', NULL)")
            while rows(copy, "users") != rows(shop, "users"):
                await mirror.caught_up()

    run(tmp_path, work)


def test_rows_with_a_null_key_are_mirrored(
    tmp_path: Path, shop: Path, connection: sqlite3.Connection
) -> None:
    """SQLite allows null in a primary key, and text that is not UTF-8."""
    connection.execute("CREATE TABLE notes (k TEXT PRIMARY KEY, x)")
    connection.execute("INSERT INTO notes VALUES (NULL, 1), (NULL, 2), ('a', 3)")
    connection.execute("INSERT INTO notes VALUES (CAST(x'ff61' AS TEXT), 4)")
    copy = tmp_path / "copy.db"

    def notes(path: Path) -> list[Any]:
        with closing(sqlite3.connect(path)) as opened:
            found = opened.execute("SELECT typeof(k), CAST(k AS BLOB), x FROM notes")
            return sorted(found.fetchall(), key=repr)

    async def work(engine: StreamingEngine) -> None:
        async with (
            CDCEngine(engine, SQLiteSource(shop)) as cdc,
            cdc.apply_to(SQLiteTarget(copy)) as mirror,
        ):
            await mirror.caught_up()
            connection.execute("UPDATE notes SET x = x + 10 WHERE x > 1")
            connection.execute("DELETE FROM notes WHERE x = 1")
            # The copy gives this row another rowid, which in the shop belongs to the next row.
            connection.execute("UPDATE notes SET k = 'b' WHERE k = 'a'")
            connection.execute("INSERT INTO notes VALUES (NULL, 5)")
            while notes(copy) != notes(shop):
                await mirror.caught_up()
            connection.execute("UPDATE notes SET x = 6 WHERE k = 'b'")
            connection.execute("DELETE FROM notes WHERE x = 5")
            while notes(copy) != notes(shop):
                await mirror.caught_up()

    run(tmp_path, work)


def test_a_key_column_that_the_feeds_rows_lack_is_mirrored(
    tmp_path: Path, shop: Path, connection: sqlite3.Connection
) -> None:
    copy, tables = tmp_path / "copy.db", {"users": CDCConfig(columns=["name"])}

    async def work(engine: StreamingEngine) -> None:
        async with (
            CDCEngine(engine, SQLiteSource(shop), tables=tables) as cdc,
            cdc.apply_to(SQLiteTarget(copy)) as mirror,
        ):
            await mirror.caught_up()
            connection.execute("UPDATE users SET name = 'Anne' WHERE id = 1")
            connection.execute("DELETE FROM users WHERE id = 2")
            while rows(copy, "users") != [("Anne", 1)]:
                await mirror.caught_up()

    run(tmp_path, work)


def test_a_mirrored_column_may_change_the_case_of_its_name(
    tmp_path: Path, shop: Path, connection: sqlite3.Connection
) -> None:
    copy = tmp_path / "copy.db"

    async def work(engine: StreamingEngine) -> None:
        async with (
            CDCEngine(engine, SQLiteSource(shop)) as cdc,
            cdc.apply_to(SQLiteTarget(copy)) as mirror,
        ):
            await mirror.caught_up()
            connection.execute("ALTER TABLE users RENAME COLUMN name TO Name")
            async with cdc.subscribe("users") as changes:
                while "Name" not in getattr(await anext(changes), "new_row", ()):
                    pass
            await mirror.caught_up()

    run(tmp_path, work)


def test_a_mirror_refuses_a_target_table_without_the_primary_key(
    tmp_path: Path, shop: Path
) -> None:
    copy = tmp_path / "copy.db"
    with closing(sqlite3.connect(copy)) as other:
        other.execute("CREATE TABLE users (id INTEGER, name TEXT, mail TEXT)")

    async def work(engine: StreamingEngine) -> None:
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc:
            async with cdc.apply_to(SQLiteTarget(copy), "users") as mirror:
                with pytest.raises(SourceError, match="no primary key on id"):
                    await mirror.stopped()
            assert rows(copy, "users") == []

    run(tmp_path, work)


def test_outbox_rows_are_published_once(
    tmp_path: Path, shop: Path, connection: sqlite3.Connection
) -> None:
    connection.execute(OUTBOX)
    say = "INSERT INTO outbox (aggregatetype, aggregateid, type, payload) VALUES (?, ?, ?, ?)"
    config = OutboxConfig(topic="told.{aggregatetype}")

    async def work(engine: StreamingEngine) -> None:
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc:
            sent = 0
            for turn in range(3):  # each turn has a new router
                for number in range(20):
                    connection.execute(
                        say, ("order", f"o{number % 3}", "Placed", f"{turn}/{number}")
                    )
                    connection.execute("DELETE FROM outbox")
                async with cdc.outbox(config) as router:
                    while router.published < 20:  # noqa: ASYNC110 - it has no event for that
                        await asyncio.sleep(0.01)
                sent += router.published
            assert sent == 60
            reading = SubscribeConfig(start=Offset.EARLIEST)
            async with engine.subscribe("told.order", reading) as subscriber:
                found: list[Any] = []
                while len(found) < 60:
                    found += await subscriber.poll(timeout=5)
                assert not await subscriber.poll(timeout=0.1)
            assert [message.payload for message in found] == [
                f"{t}/{n}" for t in range(3) for n in range(20)
            ]
            assert found[4].key == "o1"
            assert found[4].headers == {"id": "1", "type": "Placed"}

    run(tmp_path, work)


def test_an_outbox_router_continues_after_transient_errors(
    tmp_path: Path, shop: Path, connection: sqlite3.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aegis_cluster.cdc.feed_follower.RESTARTS", Backoff(0.01, 0.01))
    passing = [
        MemberFenced("Another router has come."), ProducerFenced("It took long."),
        TransactionAborted("It took too long."), OutcomeUnknown("No answer."),
    ]  # fmt: skip

    class Disturbed(OutboxRouter):
        async def _prepare(self, *arguments: Any) -> Any:
            if passing:
                raise passing.pop()
            return await super()._prepare(*arguments)

    async def work(engine: StreamingEngine) -> None:
        config = OutboxConfig(
            table="users", topic="users.told", key="id", payload="name", headers=()
        )
        async with (
            CDCEngine(engine, SQLiteSource(shop)) as cdc,
            Disturbed(engine, cdc.feed, config) as router,
        ):
            while router.published < 2:  # noqa: ASYNC110 - it has no event for that
                await asyncio.sleep(0.01)

    run(tmp_path, work)


def test_outbox_rows_of_a_repeated_snapshot_are_not_published_again(
    tmp_path: Path, shop: Path, connection: sqlite3.Connection
) -> None:
    connection.execute(OUTBOX)
    say = "INSERT INTO outbox (aggregatetype, aggregateid, type, payload) VALUES ('o', 'i', 't', ?)"
    connection.execute(say, ("before",))

    async def work(engine: StreamingEngine) -> None:
        found: list[Any] = []
        await engine.create_topic("o")
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc:
            for turn in ("first", "second"):  # each turn has a new router
                connection.execute(say, (turn,))
                await cdc.snapshot("outbox")
                async with cdc.subscribe("outbox") as changes:
                    change = await anext(changes)
                    while (
                        not isinstance(change, Insert)
                        or not change.is_snapshot
                        or (change.new_row["payload"] != turn)
                    ):
                        change = await anext(changes)
                connection.execute(say, (f"{turn} end",))
                found.clear()
                async with cdc.outbox(), engine.subscribe("o", reading) as subscriber:
                    while f"{turn} end" not in found:
                        found += [message.payload for message in await subscriber.poll(timeout=5)]
        assert found == ["before", "first", "first end", "second", "second end"]

    reading = SubscribeConfig(start=Offset.EARLIEST)
    run(tmp_path, work)


def test_an_invalid_outbox_row_stops_the_router_or_goes_to_the_dead_letter_topic(
    tmp_path: Path, shop: Path, connection: sqlite3.Connection
) -> None:
    connection.execute(OUTBOX)
    say = "INSERT INTO outbox (aggregatetype, aggregateid, type, payload) VALUES (?, 'i', 't', ?)"
    for topic, payload in (("o", 1), ("no topic", 2), ("o", "x" * 2_000_000), ("o", 4)):
        connection.execute(say, (topic, payload))

    async def work(engine: StreamingEngine) -> None:
        async with CDCEngine(engine, SQLiteSource(shop)) as cdc:
            async with cdc.outbox() as router:
                with pytest.raises(Refused, match=r"cannot be published: .*dead_letter=") as caught:
                    await router.stopped()
            async with cdc.outbox(OutboxConfig(dead_letter="o.dead")) as router:
                while router.published < 2:  # noqa: ASYNC110 - it has no event for that
                    await asyncio.sleep(0.01)
            assert [message.payload for message in await engine.history("o", 10)] == [1, 4]
            first, second = [message.payload for message in await engine.history("o.dead", 10)]
            assert first["offset"] == caught.value.details["offset"] < second["offset"]
            assert "no topic" in first["reason"]

    run(tmp_path, work)


def test_an_outbox_table_without_a_required_column_is_refused(tmp_path: Path, shop: Path) -> None:
    async def work(engine: StreamingEngine) -> None:
        async with (
            CDCEngine(engine, SQLiteSource(shop)) as cdc,
            cdc.outbox(OutboxConfig(table="users")) as router,
        ):
            with pytest.raises(Exception, match="no column 'aggregatetype'"):
                await router.stopped()

    run(tmp_path, work)
    with pytest.raises(ConfigError):
        OutboxConfig(topic="{}")


def test_the_blocking_api_works_without_asyncio(
    tmp_path: Path, shop: Path, connection: sqlite3.Connection
) -> None:
    with (
        sync.StreamingEngine.open(tmp_path / "data", request_timeout=10) as engine,
        sync.CDCEngine(engine, SQLiteSource(shop)) as capture,
    ):
        connection.execute("DELETE FROM users WHERE id = 2")
        with capture.subscribe("users") as changes:
            assert [next(changes).key for _ in range(3)] == [{"id": 1}, {"id": 2}, {"id": 2}]
        with capture.subscribe("users") as changes:
            assert len(next(changes.transactions())) == 2
        with capture.apply_to(SQLiteTarget(tmp_path / "copy.db")) as mirror:
            mirror.caught_up()
            assert mirror.applied == 3
        assert rows(tmp_path / "copy.db", "users") == rows(shop, "users")
        capture.snapshot("users")
        with capture.subscribe("users", CDCConfig(operations=[Operation.INSERT])) as changes:
            assert [next(changes).key for _ in range(3)][-1] == {"id": 1}
    public = {n for n in dir(cdc.CDCEngine) if not n.startswith("_")}
    life_cycle = {*vars(BackgroundPart), *vars(BackgroundActivity)} - {
        "healthy"
    }  # only runners and sandboxes call these
    assert public - life_cycle <= set(dir(sync.CDCEngine))
