"""Writes to a database, notes its answers after each transaction, and compares sinks with them."""

from __future__ import annotations

import asyncio
import json
from contextlib import closing, suppress
from dataclasses import replace
from functools import cache
from random import Random
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import StreamingEngine
from aegis_cluster.cdc import CDCEngine, MySQLSource, PostgresSource, SQLiteSource
from aegis_cluster.client.topics import TopicConfig
from aegis_cluster.config import (
    CdcSettings,
    ConsumerSettings,
    StreamingConfig,
    load_streaming_config,
)
from aegis_cluster.errors import GroupNotEmpty, TopologyChanged
from aegis_cluster.stream import StreamProcessor, changes, reset_application
from aegis_cluster.stream.deployments.application import Application
from chaos.cdc.databases import connect, kind_of
from chaos.tables import queries, schemas, views, writes

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from aegis_cluster import ReceivedMessage

FEED, PIPELINES, REVISIONS, WAIT_MAX_S = "shop", 3, 3, 120
CONFIG: Final = StreamingConfig(
    consumer=ConsumerSettings(session_timeout_ms=3_000), cdc=CdcSettings(buffer_size=20)
)
"""With so small a buffer, most transactions and all snapshots take several frames."""
Answer = dict[Any, tuple[Any, Any]]


class Trial:
    """The programs and the writes of one seed.

    source: the address of an empty database.
    in_sql: its pipelines are views in SQL.
    """

    def __init__(
        self, source: str, seed: int, directory: Path, partitions: int = 1, *, in_sql: bool = False
    ) -> None:
        self._in_sql = in_sql
        self.source, self.partitions, self.rng = source, partitions, Random(seed)
        self._seed, self._directory = seed, directory
        is_postgres = kind_of(source) not in ("sqlite", "mysql")
        self.schema = schemas.Schema(self.rng, partitions) if is_postgres else None
        self.revision = 0
        """The newest one that was deployed."""
        self.workers: list[Any] = []
        """Those that were started in this process."""
        self._versions = [self._version(revision) for revision in range(REVISIONS)]
        self.answers: dict[str, list[list[Answer]]] = {topic: [] for topic in self.queries}
        """For each sink and each transaction, the answer under each revision."""

    def _version(self, revision: int) -> tuple[StreamProcessor, dict[str, queries.Query]]:
        """Each revision edits a function of the money, and draws one other pipeline anew."""
        settings: Any = {
            "state_dir": self._directory,
            "commit_interval": "1ms",
            "revision": revision,
        }
        app = StreamProcessor(None, "live", **settings)
        drawn = self._views(app, revision) if self._in_sql else self._tables(app, revision)
        for topic, query in drawn.items():
            query.table.sink(topic)
        return app, drawn

    def _rng_of(self, number: int, revision: int) -> Random:
        return Random(f"{self._seed} {number} {number >= PIPELINES - revision}")

    def _views(self, app: StreamProcessor, revision: int) -> dict[str, queries.Query]:
        texts = {"money": views.MONEY.format(revision)}
        for number in range(PIPELINES):
            texts[f"drawn-{number}"] = views.drawn(self._rng_of(number, revision), 1 + number)
        return {
            name: queries.Query(
                app.sql(text, name=name, feed=FEED, key="k", dialect="duckdb"), text
            )
            for name, text in texts.items()
        }

    def _tables(self, app: StreamProcessor, revision: int) -> dict[str, queries.Query]:
        tables = cache(lambda name: app.table(changes(FEED, name)))
        table, sql = queries.money(tables)
        table = table.map(lambda row: row | {"a": row["a"] + revision})
        drawn = {"money": queries.Query(table, sql.replace("count(*)", f"count(*) + {revision}"))}
        for number in range(PIPELINES):
            table, sql = queries.drawn(self._rng_of(number, revision), tables, 1 + number)
            if self.partitions > 1:  # an output cannot move from the feed's tasks to others
                table = table.join(table, lambda row, _: row, how="left")
            drawn[f"drawn-{number}"] = queries.Query(table, sql)
        if self.schema:
            drawn["typed"] = self.schema.query(Random(self._seed), tables)
        return drawn

    @property
    def app(self) -> StreamProcessor:
        return self._versions[self.revision][0]

    @property
    def queries(self) -> dict[str, queries.Query]:
        return self._versions[self.revision][1]

    # ---- its programs

    def cdc(self, engine: StreamingEngine) -> CDCEngine:
        kinds: dict[str, Any] = {"sqlite": SQLiteSource, "mysql": MySQLSource}
        kind = kinds.get(kind_of(self.source), PostgresSource)
        source = kind(self.source.removeprefix("sqlite:"), name=FEED)
        return CDCEngine(engine, source, topic=TopicConfig(self.partitions))

    async def serve(self, role: str, bootstrap: str) -> None:
        """Run a `"connector"`, or a `"worker"` until a newer revision ends it."""
        config = replace(CONFIG, security=load_streaming_config().security)
        app, revision = self.app, self.revision
        async with StreamingEngine.connect(bootstrap, config=config) as engine:
            try:
                program: Any = self.cdc(engine) if role == "connector" else await app.start(engine)
                self.workers += [program] if role == "worker" else []
                async with program:
                    await program.wait()
            except TopologyChanged:
                if revision == self.revision:
                    raise

    def is_rebuilding(self) -> bool:
        return any(
            task.rebuild.is_active for worker in self.workers for task in worker._tasks.values()
        )

    async def reset(self, engine: StreamingEngine) -> None:
        """Reset the application, once the sessions of its killed workers have ended."""
        while True:
            with suppress(GroupNotEmpty):
                await reset_application(engine, "live")
                return
            await asyncio.sleep(0.5)

    @staticmethod
    async def expire(engine: StreamingEngine) -> None:
        """Let retention take all that the feed has now."""
        ends = {n: at.high_watermark for n, at in (await engine.offsets(FEED)).items()}
        await engine.alter_topic(FEED, retention="1s")
        while any(at.log_start < ends[n] for n, at in (await engine.offsets(FEED)).items()):  # noqa: ASYNC110 - nothing tells of it
            await asyncio.sleep(0.5)
        await engine.alter_topic(FEED, retention="7d")

    # ---- its writes

    async def prepare(self, engine: StreamingEngine) -> None:
        plain = writes.schema(self.rng)
        self._run(self.schema.created(plain) if self.schema else plain)
        await self.cdc(engine)._make_feed()
        for topic in self.queries:
            await engine.create_topic(topic, partitions=1)

    def write(self) -> None:
        if self.rng.random() < 0.1:
            self._run(
                [writes.migration(self.rng, kind_of(self.source), len(self.answers["money"]))]
            )
        elif self.schema and self.rng.random() < 0.1:
            self._run(self.schema.migration())
        else:
            plain = writes.transaction(self.rng)
            self._run(self.schema.within(plain) if self.schema else plain)

    async def write_some(self, count: int) -> None:
        for _ in range(count):
            await asyncio.to_thread(self.write)
            await asyncio.sleep(0.02)

    def _run(self, statements: list[str]) -> None:
        if kind_of(self.source) == "sqlite":
            statements[:0] = "PRAGMA synchronous = OFF", "PRAGMA journal_mode = WAL"
        with closing(connect(self.source)) as connection, closing(connection.cursor()) as cursor:
            for statement in statements:
                cursor.execute(statement)

            @cache
            def answer(sql: str) -> Answer:
                cursor.execute(sql)
                return {k: (a, b) for k, a, b in cursor.fetchall()}

            for topic, answers in self.answers.items():
                answers.append([answer(drawn[topic].sql) for _, drawn in self._versions])

    # ---- its verdict

    async def await_equal(self, engine: StreamingEngine) -> None:
        """Wait for the last answers, as long as the workers get on in the feed."""
        deadline, before = 0.0, None
        while behind := await self.differences(engine):
            positions = await Application(engine, "live").positions()
            read = {source: at.offset for source, at in positions.items() if source.topic == FEED}
            if read != before:
                deadline, before = engine.cluster.now() + WAIT_MAX_S, read
            assert engine.cluster.now() < deadline, behind
            await asyncio.sleep(0.5)

    async def differences(self, engine: StreamingEngine) -> list[str]:
        """Return the sinks that lack the last answer. Raises `AssertionError` if one has shown what
        the database never had under any revision so far, or has gone back to an earlier answer or
        revision, over a feed with one partition."""
        behind = []
        for topic, answers in self.answers.items():
            sqls = [drawn[topic].sql for _, drawn in self._versions[: self.revision + 1]]
            times, shown = [0] * len(sqls), Answer()
            for shown in commits(await engine.history(topic, 1_000_000), each=topic == "money"):
                if self.partitions == 1:
                    times = _earliest(shown, answers, sqls, times)
                    assert min(times) < len(answers), f"{sqls} never gave {shown} at that time"
            if not is_same(shown, answers[-1][self.revision], sqls[-1]):
                behind.append(f"{sqls[-1]} gives {answers[-1][self.revision]}, not {shown}")
        return behind


def _earliest(
    shown: Answer, answers: list[list[Answer]], sqls: list[str], before: list[int]
) -> list[int]:
    """Return for each revision the first transaction after which it may have shown a table; the
    number of transactions if there is none. before: the same for the previous commit."""
    times = []
    for revision, sql in enumerate(sqls):
        later = range(min(before[: revision + 1]), len(answers))
        fitting = (at for at in later if is_same(shown, answers[at][revision], sql))
        times.append(next(fitting, len(answers)))
    return times


def commits(messages: Sequence[ReceivedMessage], *, each: bool) -> Iterator[Answer]:
    """Yield a sink's table after each commit, whose marker takes an offset; or each message."""
    table, by_offset = Answer(), {message.offset: message for message in messages}
    for offset, message in sorted(by_offset.items()):
        key, row = json.loads(message.key or "null"), message.payload
        if row is None:
            del table[key]
        else:
            table[key] = row["a"], row["b"]
        if each or offset + 1 not in by_offset:
            yield table


def is_same(shown: Answer, answer: Answer, sql: str) -> bool:
    """Compare two tables exactly; means by MySQL's four digits."""
    if "avg(" not in sql or shown.keys() != answer.keys():
        return shown == answer
    pairs = (pair for key in shown for pair in zip(shown[key], answer[key], strict=True))
    return all(a == b or (None not in (a, b) and abs(float(a) - float(b)) < 1e-4) for a, b in pairs)
