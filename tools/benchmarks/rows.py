"""The rows of the comparison: what is measured beside which peers, and our goals."""

from __future__ import annotations

from typing import Final, NamedTuple

from tools.benchmarks.sides import (
    BUILDS,
    DIRECTORY,
    GATEWAY,
    KAFKA,
    KEYS,
    NATS,
    OURS,
    PREVIOUS,
    PREVIOUS_KEYS,
    RELEASE,
    SIDES,
    TLS,
    TLS_GATEWAY,
    UNSYNCED,
)
from tools.benchmarks.system import NODES_CPU, RATE


class Line(NamedTuple):
    """A figure of both builds of `own`, divided by that of each peer.

    peers: none if we are compared with ourselves. goals: of both builds, beside the first peer.
    divisor: the peer's figure, if it has another name. program: what runs on the peer.
    """

    title: str
    peers: tuple[str, ...]
    goals: tuple[float, ...] = ()
    own: str = OURS
    figure: str = RATE
    divisor: str = ""
    program: str = ""
    less_is_better: bool = False


class Row(NamedTuple):
    """work: the name of a `Work` in this package. peer_work: that of other systems, if it differs.
    needs: a function that installs more for them. warm_s: the least load of Kafka before the
    rounds; other sides get one turn, and with None no side gets any."""

    work: str
    lines: tuple[Line, ...]
    peer_work: str = ""
    needs: str = ""
    warm_s: float | None = 10.0
    rounds: int = 5

    @property
    def sides(self) -> list[str]:
        wanted = {name for line in self.lines for name in (*BUILDS[line.own], *line.peers)}
        return [name for name in SIDES if name in wanted]


def _cost(title: str, figure: str, peers: tuple[str, ...], *goals: float, own: str = OURS) -> Line:
    return Line(f"{title} (less is better)", peers, goals, own, figure, less_is_better=True)


def _waiting(request: str) -> tuple[Line, ...]:
    """The lines of one request at a time beside the previous release, with their goals."""
    return (
        _cost(f"Nodes' CPU time for {request}, µs", NODES_CPU, (PREVIOUS,)),
        _cost(f"Time of {request}, µs", "p50", (PREVIOUS,), 1.3, 1.3),
        _cost(f"Time of {request} with keys, µs", "p50", (PREVIOUS_KEYS,), 1.1, 1.1, own=KEYS),
    )


def _typed(work: str, title: str, writing: float, reading: float) -> Row:
    """The row of one form of orders, with its goals."""
    lines = (
        Line(f"Writing {title}, records/s", (KAFKA,), (writing, writing)),
        Line(f"Reading {title}, records/s", (KAFKA,), (reading, reading), figure="read"),
    )
    return Row(f"orders.{work}", lines, warm_s=3, rounds=3)


_KAFKAS: Final = (KAFKA, UNSYNCED)
_BROKERS: Final = (*_KAFKAS, NATS)
_POSTGRES: Final = ("postgres",)

# They run in this order: `memory` needs new nodes, and `failover` leaves Kafka cold.
MAIN: Final = {
    "memory": Row("load.memory", (
        _cost("Memory of the nodes, MB", "mb", (RELEASE,), 1.1, 1.1),
        _cost("Memory with gateways, MB", "mb", ("release-gateway",), 1.1, 1.1, own=GATEWAY),
    ), warm_s=None, rounds=3),
    "calls": Row("load.calls", (
        Line("Keyed writes, one call a record, records/s", _BROKERS, (2.2, 3)),
        Line("The same with confluent-kafka", _KAFKAS, (1.2, 1.5), GATEWAY),
        Line("The same, encrypted", (TLS,), (2.2, 2.5), KEYS),
        Line("The same, encrypted, with confluent-kafka", (TLS,), own=TLS_GATEWAY),
    )),
    "read": Row("load.read", (
        Line("Reading one by one, records/s", _BROKERS, (2, 2)),
        Line("The same with confluent-kafka", _KAFKAS, (1.05, 1.2), GATEWAY),
        Line("The same, encrypted", (TLS,), (1.5, 2), KEYS),
        Line("The same, encrypted, with confluent-kafka", (TLS,), own=TLS_GATEWAY),
    ), rounds=3),
    "lz4_calls": Row("load.lz4_calls", (
        Line("Keyed writes with lz4, one call a record, records/s", _KAFKAS, (2.5, 2.7)),
        Line("The same, encrypted", (TLS,), (2.2, 2.2), KEYS),
    ), warm_s=8, rounds=3),
    "group_read": Row("load.group_read", (
        Line("Reading one by one in a consumer group, records/s", _KAFKAS, (2, 2.3)),
    ), warm_s=3, rounds=3),
    "lz4_read": Row("load.lz4_read", (
        Line("Reading lz4 one by one in a consumer group, records/s", _KAFKAS, (1.8, 1.8)),
        Line("The same, encrypted", (TLS,), (2, 2), KEYS),
    ), warm_s=3, rounds=3),
    "dicts": Row("load.dicts", (
        Line("Dicts written and then read, records/s", _KAFKAS, (1.5, 1.5)),
    ), warm_s=3, rounds=3),
    "one_write": Row("load.one_write", (
        Line("One write at a time, writes/s", _BROKERS, (1.7, 3)),
        Line("The same with confluent-kafka", _KAFKAS, own=GATEWAY),
        Line("The same, encrypted", (TLS,), (1.8, 2.2), KEYS),
        Line("The same, encrypted, with confluent-kafka", (TLS,), own=TLS_GATEWAY),
    ), warm_s=20),
    "uniform": Row("load.best_case", (
        Line("Batches of 100 bytes each without keys, records/s", _KAFKAS),
        Line("Reading them one by one, records/s", _KAFKAS, figure="read"),
    ), warm_s=3, rounds=3),
    "append": Row("events.one_writer", (
        Line("One event appended at a time, appends/s", _POSTGRES, (0.8, 1.1)),
    )),
    "events": Row("events.many_writers", (
        Line("64 writers append, appends/s", _POSTGRES),
        Line("64 writers append, `partitions=1`", _POSTGRES, figure="single_rate", divisor=RATE),
        Line("64 writers load and append, appends/s", _POSTGRES, (1.5, 2), figure="load"),
        Line("64 writers load and append, `partitions=1`", _POSTGRES, figure="single_load",
             divisor="load"),
    ), rounds=3),
    "functions": Row("functions.delays", (
        Line("Filter, map and sum with lambdas, records/s", (RELEASE,), (2, 2.5)),
        Line("The same by another key", (RELEASE,), figure="carrier"),
    ), warm_s=None, rounds=3),
    "sql": Row("asking.sql", (
        Line("SQL over the flights, records/s", (), (4, 4), divisor="loop",
             program="A loop over `subscribe`"),
    ), rounds=3),
    "sum": Row("windows.our_sum", (
        Line("Windowed sum, exactly once, records/s", _KAFKAS, (3, 3), program="Kafka Streams"),
    ), "windows.streams", "windows.prepare_streams", warm_s=60, rounds=3),
    "transactions": Row("transactions.ours", (
        Line("Read, send on, commit, records/s", _KAFKAS, (2, 2)),
    ), "transactions.confluent", warm_s=50, rounds=3),
    "capture": Row("capture.ours", (
        Line("PostgreSQL into a feed, changes/s", _KAFKAS, (1.5, 1.5), program="Debezium"),
    ), "capture.debezium", "capture.prepare", warm_s=60, rounds=3),
}  # fmt: skip
WAITING: Final = {
    "wait_publish": Row("waiting.publishes", _waiting("one publish")),
    "wait_append": Row("waiting.appends", _waiting("one append")),
    "wait_task": Row("waiting.tasks", _waiting("a task's round trip")),
}
TYPED: Final = {
    "dataclasses": _typed("as_dataclasses", "dataclasses", 1.2, 1.15),
    "structs": _typed("as_structs", "msgspec structs", 1.2, 1.15),
    "pydantic": _typed("as_pydantic", "Pydantic models", 1, 1.15),
    "typed_dicts": _typed("as_dicts", "dicts with decimals, times and UUIDs", 0.9, 0.6),
}
ROWS: Final = MAIN | WAITING | TYPED | {
    "batches": Row("load.batches", (
        Line("Keyed batches, records/s", _BROKERS),
        Line("The same with confluent-kafka", _KAFKAS, own=GATEWAY),
    ), warm_s=3, rounds=3),
    "tasks": Row("load.tasks", (
        Line("64 tasks that each await a message, writes/s", (RELEASE,), (1, 1)),
    ), rounds=3),
    "awaited": Row("load.awaited", (
        Line("One awaited `send` per record, records/s", _KAFKAS, (1.3, 1.3)),
    ), "load.calls", warm_s=3, rounds=3),
    "blocking": Row("blocking.beside_async", tuple(
        Line(f"The blocking client: {title}, records/s", (), (0.8, 0.8), figure=name,
             divisor=f"async_{name}", program="The async client")
        for name, title in (("post", "`post`"), ("send", "`send`"), ("read", "reading in a group"))
    ), rounds=3),
    "embedded": Row("embedded.beside_sqlite", tuple(
        Line(f"{title}, µs (less is better)", (), (2.5, 2.5), figure=f"{prefix}publish",
             divisor=f"{prefix}insert", program="A synced SQLite insert", less_is_better=True)
        for prefix, title in (("", "One blocking publish, embedded"),
                              ("busy_", "One such publish beside a busy thread"))
    ), rounds=3),
    "large": Row("load.large", (
        Line("Batches of 1 KB records, MB/s", _BROKERS, figure="mb"),
        Line("The same with confluent-kafka", _KAFKAS, own=GATEWAY, figure="mb"),
    ), warm_s=3, rounds=3),
    "windows": Row("windows.our_count", (
        Line("Windowed count, exactly once, records/s", (KAFKA,), (3, 3), program="Quix Streams"),
    ), "windows.quix", "windows.prepare_quix", warm_s=None, rounds=3),
    "jobs": Row("jobs.turns.ours", (
        Line("Empty jobs, async handler, jobs/s", ("celery",), (5, 5)),
        Line("Empty jobs, handler in threads, jobs/s", ("celery",), (5, 5), figure="plain",
             divisor=RATE),
    ), "jobs.redis.jobs", warm_s=None, rounds=3),
    "jobs_before": Row("jobs.turns.ours", (
        Line("Empty jobs, async handler, jobs/s", (RELEASE,), (1, 1)),
        Line("Empty jobs, handler in threads, jobs/s", (RELEASE,), (1, 1), figure="plain"),
    ), warm_s=None, rounds=3),
    "results": Row("jobs.turns.results", (
        Line("Tasks with a stored result, async handler, tasks/s", ("celery",), (5, 5)),
        Line("Tasks with a stored result, handler in threads, tasks/s", ("celery",), (5, 5),
             figure="plain", divisor=RATE),
    ), "jobs.redis.results", warm_s=None, rounds=3),
    "reply": Row("jobs.turns.reply", (
        _cost("From `enqueue` to the result of one task, µs", "median", ("celery",), 1, 1),
    ), "jobs.redis.reply", warm_s=None, rounds=3),
    "celery": Row("jobs.directory.broker", (
        Line("Celery on a directory, tasks/s", ("celery-synced",), (1, 1), DIRECTORY),
        Line("Celery on a directory, one `apply_async` at a time, calls/s", ("celery-synced",),
             (0.6, 0.6), DIRECTORY, "sent"),
    ), "jobs.redis.broker", warm_s=None, rounds=3),
    "failover": Row("load.failover", (
        _cost("Pause after `kill -9`, ms", "killed", (KAFKA, NATS)),
        _cost("Pause after `kill -9` with confluent-kafka, ms", "killed", (KAFKA,), own=GATEWAY),
        _cost("Pause at a graceful stop, ms", "stopped", (KAFKA, NATS)),
    ), warm_s=None, rounds=3),
}  # fmt: skip
