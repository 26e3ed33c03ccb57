"""A year of short-lived producers, groups, transactions, tasks and streams, with the real limits.

    python -m chaos.age.year

The idea: every week has the same jobs under new names, and every month a failover. All that they
leave has a retention of a week at most, so months 2 and 12 have the same live data, and should
have the same cost.
"""

from __future__ import annotations

import argparse
import cProfile
import logging
import sys
from collections import Counter
from io import BytesIO
from typing import TYPE_CHECKING, Final

from aegis_cluster import Background, Worker
from aegis_cluster.broker.api.table_sizes import table_sizes
from aegis_cluster.event import Event, EventStore, Outgoing
from aegis_cluster.storage.types import StoreLimits
from aegis_cluster.testing.world import simulated
from chaos.age import short_lived
from chaos.age.environment import DAY_S, Life
from chaos.age.memory import held_bytes

if TYPE_CHECKING:
    from aegis_cluster import LeasedMessage, StreamingEngine
    from chaos.age.environment import Client

WEEKS: Final = 52
MONTHS: Final = {2: range(4, 8), 12: range(48, 52)}
FAILOVER_WEEKS: Final = 4
JOBS: Final = 6
GROWTH_MAX: Final = 1.1
RETENTION_DAYS: Final = 3
TASKS: Final = "tasks"
EVENTS: Final = "events"
KEPT_TABLES: Final = ("producers_on_disk", "event_rows_on_disk", "terms")
"""These are meant to be kept: for retries, for versions of streams and for checkpoints. Their
memory and files still count."""

Months = dict[int, Counter[str]]
"""The figures of months 2 and 12, each summed over four weeks."""


async def _prepare(engine: StreamingEngine) -> None:
    retention = f"{RETENTION_DAYS}d"
    for topic in (short_lived.TOPIC, TASKS):
        await engine.create_topic(topic, partitions=2, retention=retention)
    await EventStore(engine, EVENTS, partitions=2).append("first", Event("Begun"))
    await engine.alter_topic(EVENTS, retention=retention)


async def _work(engine: StreamingEngine) -> None:
    async def handle(task: LeasedMessage) -> object:
        return task.payload

    async with Background(engine, Worker(TASKS, "workers", handle)) as background:
        await background.wait()


async def _job(engine: StreamingEngine, name: str) -> None:
    """Leave a producer, a transactional id, a group, a task's result and a stream behind."""
    await short_lived.producer(engine, name, "")
    async with engine.subscribe(short_lived.TOPIC, group=name, start="earliest") as messages:
        await (await anext(messages)).ack()
    task = await engine.enqueue(TASKS, name, unique=name)
    assert await task.result() == name
    await EventStore(engine, EVENTS).append(
        name, Event("Done"), publish=Outgoing(short_lived.TOPIC, name)
    )


def live(seed: int, jobs: int = JOBS) -> tuple[Months, list[str]]:
    """Let a year pass, and return its figures and who has failed in it. Raises `Stuck`.

    jobs: those of each week.
    """
    months: Months = {month: Counter() for month in MONTHS}
    with simulated(seed, nodes=3) as world, world.scheduler.surroundings:
        for node in world.nodes:
            node.group_retention_ms = RETENTION_DAYS * DAY_S * 1_000
        life = Life(world, StoreLimits())
        life.do(_prepare)
        host = life.connect("host")
        host.program.start(_work(host.engine))
        for week in range(WEEKS):
            life.begin(f"week {week}")
            if week % FAILOVER_WEEKS == 1:
                _fail_over(life, week // FAILOVER_WEEKS)
            month = next((month for month, weeks in MONTHS.items() if week in weeks), None)
            if month is None:
                _pass_week(life, host, week, jobs)
                continue
            with cProfile.Profile() as profile:
                _pass_week(life, host, week, jobs)
            calls = sum(entry.callcount for entry in profile.getstats())
            months[month]["function calls for each job"] += calls // jobs
            months[month].update(_sizes(life, host))
        life.begin("the end")
    return months, list(map(str, life.findings))


def _fail_over(life: Life, number: int) -> None:
    """Kill one of two nodes in turn. The third runs all year, so that no restart hides a leak."""
    node = life.others[number % len(life.others)]
    node.kill("a failover")
    life.wait(3)  # it starts again by itself


def _pass_week(life: Life, host: Client, week: int, jobs: int) -> None:
    """Run half of the jobs in a process that is killed, and half in one that lives all year."""
    passing = life.connect("jobs")
    tasks = []
    for number in range(jobs):
        client = passing if number % 2 else host
        tasks.append(client.program.start(_job(client.engine, f"job-{week:02}-{number:04}")))
    life.results(tasks)
    life.kill(passing)
    life.rest(DAY_S)  # in which groups are found to be unused
    life.rest(6 * DAY_S)


def _sizes(life: Life, host: Client) -> dict[str, int]:
    nodes = life.world.nodes
    shards = [shard for node in nodes for shard in node.running()]
    assert len(shards) == len(nodes), "a node is down"
    scratch_bytes = sum(shard.producer_memory.scratch.size for shard in shards)
    return {
        "entries of tables in memory": sum(
            count
            for shard in shards
            for table, count in table_sizes(shard.env).items()
            if table not in KEPT_TABLES
        ),
        # Only simulated nodes keep their scratch files in memory. They count for the disks.
        "bytes in shards": held_bytes(*shards, without=(BytesIO,)),
        "bytes in a client": held_bytes(host.engine),
        "bytes on disks": scratch_bytes + sum(node.disk.used() for node in nodes),
        "files": sum(len(node.disk.files()) for node in nodes),
    }


def grown(months: Months) -> set[str]:
    """Return the figures that have grown by more than a tenth."""
    return {name for name, early in months[2].items() if months[12][name] > GROWTH_MAX * early}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--jobs", type=int, default=JOBS, help="the jobs of each week")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)
    months, problems = live(options.seed, options.jobs)
    weeks = len(MONTHS[2])
    for figure, early in months[2].items():
        late = months[12][figure]
        print(f"{figure}: {early // weeks:,} and {late // weeks:,}, {late / early:.2f} times")
    problems += [f"Growing: {figure}." for figure in sorted(grown(months))]
    sys.exit("\n".join(problems) or 0)


if __name__ == "__main__":
    main()
