"""The faults of a captured database and its feed, each as a separate function.

A disturbance returns when its effects have ended, and others may run at the same time. To add one,
write it and list it in `DISTURBANCES`.
"""

from __future__ import annotations

import asyncio
import random
import signal
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.bench.stage import family
from aegis_cluster.client.admin.status import cluster_status
from aegis_cluster.errors import AegisError
from aegis_cluster.node.local_cluster.node_files import ClusterOptions, bootstrap_of
from chaos.cdc import application
from chaos.cdc.databases import connect, writer
from chaos.keys import link_keys

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from aegis_cluster.bench.stage import Stage
    from chaos.cdc.databases import Database
    from chaos.cdc.programs import Programs, Start

    Disturbance = Callable[["Scene", random.Random], Awaitable[None]]

LEADER_S: Final = 30.0


@dataclass(slots=True)
class Scene:
    """Everything that a disturbance may use.

    feed: the topic's name. away_s: how long the feed is unavailable when it is disturbed. rogue:
    starts a connector that always believes that it has the lease.
    """

    stage: Stage
    feed: str
    database: Database
    programs: Programs
    away_s: float
    rogue: Start
    say: Callable[[str], None]
    nodes: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held while nodes are disturbed."""
    server: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held while the database is down."""


async def a_connector_is_killed(scene: Scene, rng: random.Random) -> None:
    """Kill a connector; another one takes over."""
    scene.programs.kill("connector", rng)


async def the_mirror_is_killed(scene: Scene, rng: random.Random) -> None:
    """Kill the mirror; it continues from the position in its target."""
    scene.programs.kill("mirror", rng)


async def a_leader_is_killed(scene: Scene, rng: random.Random) -> None:
    """Kill the leader of one of the feed's partitions, and restart it."""
    async with scene.nodes:
        name = await _leader(scene, rng)
        await asyncio.to_thread(scene.stage.cluster.kill, name)
        await asyncio.sleep(rng.random())
        await asyncio.to_thread(scene.stage.cluster.restart, name)


async def _leader(scene: Scene, rng: random.Random) -> str:
    async with asyncio.timeout(LEADER_S):
        while True:
            try:
                view = await cluster_status(bootstrap_of(scene.stage.nodes), 10.0, keys=link_keys())
            except AegisError:
                continue
            for topic in view["topics"]:
                leader = rng.choice(topic["partitions"])["leader"]
                if topic["name"] == scene.feed and leader is not None:
                    return str(leader)


async def the_feed_is_away(scene: Scene, rng: random.Random) -> None:
    """Pause or kill all nodes of the feed for a while."""
    async with scene.nodes:
        if rng.random() < 0.5:
            await _hang(scene)
        else:
            for node in scene.stage.nodes:
                await asyncio.to_thread(scene.stage.cluster.kill, node.name)
            await asyncio.sleep(scene.away_s)
            await asyncio.to_thread(scene.stage.cluster.up, ClusterOptions())


async def _hang(scene: Scene) -> None:
    processes = [process for node in scene.stage.nodes for process in family(node)]
    try:
        for process in processes:
            process.send_signal(signal.SIGSTOP)
        await asyncio.sleep(scene.away_s)
    finally:
        # Supervisors continue last, so that they do not find their shards silent.
        for process in reversed(processes):
            process.send_signal(signal.SIGCONT)


async def the_database_is_killed(scene: Scene, rng: random.Random) -> None:
    """Crash the database and start it again at once."""
    async with scene.server:
        await asyncio.to_thread(scene.database.crash, scene.programs, rng)


async def the_database_is_restarted(scene: Scene, rng: random.Random) -> None:
    """Restart the database gracefully, as for an update."""
    async with scene.server:
        await asyncio.to_thread(scene.database.restart, scene.programs)


async def a_second_connector_has_the_lease(scene: Scene, rng: random.Random) -> None:
    """Run a second connector that believes that it has the lease, the worst error of a lease
    service."""
    scene.programs.begin("rogue", scene.rogue)
    await asyncio.sleep(rng.uniform(0.3, 1) * scene.away_s)
    scene.programs.end("rogue")


async def columns_come_and_go(scene: Scene, rng: random.Random) -> None:
    """Change columns while others write to the table."""
    for _ in range(rng.randint(1, 3)):
        await _in_database(scene, partial(application.alter, rng=rng, let_go=scene.database.let_go))


async def tables_come_and_go(scene: Scene, rng: random.Random) -> None:
    """Drop tables and create them again with the same names."""
    await _in_database(scene, partial(application.remake, rng=rng, empty=scene.database.empty))


async def large_transactions_are_open(scene: Scene, rng: random.Random) -> None:
    """Run two large transactions at a time while others commit."""
    hold_s = scene.database.hold_s
    await asyncio.gather(
        *(
            _in_database(scene, partial(application.write_much, rng=generator, hold_s=hold_s))
            for generator in (random.Random(rng.random()), random.Random(rng.random()))
        )
    )


async def triggers_are_made(scene: Scene, rng: random.Random) -> None:
    """Create triggers of the application after those of the capture."""

    def make(cursor: Any) -> None:
        for statement in scene.database.triggers:
            cursor.execute(statement)

    await _in_database(scene, make)


async def a_neighbour_writes(scene: Scene, rng: random.Random) -> None:
    """Commit hundreds of changes per second that are not captured."""
    start = writer(application.__name__, scene.database.neighbour, 1, "write_often")
    scene.programs.begin("neighbour", start)
    await asyncio.sleep(rng.uniform(0.3, 1) * scene.away_s)
    scene.programs.end("neighbour")


async def _in_database(scene: Scene, work: Callable[[Any], None]) -> None:
    """Run `work` on the database. If the database refuses it or dies meanwhile, it is rolled
    back."""
    async with scene.server:  # wait until the database runs
        connection = await asyncio.to_thread(connect, scene.database.source)

    def do() -> None:
        with closing(connection), closing(connection.cursor()) as cursor:
            work(cursor)

    try:
        await asyncio.to_thread(do)
    except connection.Error as error:
        scene.say(f"  the database refuses: {error}".rstrip())


DISTURBANCES: Final[tuple[Disturbance, ...]] = (
    a_connector_is_killed,
    the_mirror_is_killed,
    a_leader_is_killed,
    the_feed_is_away,
    the_database_is_killed,
    the_database_is_restarted,
    a_second_connector_has_the_lease,
    columns_come_and_go,
    tables_come_and_go,
    large_transactions_are_open,
    triggers_are_made,
    a_neighbour_writes,
)


def name_of(disturbance: Disturbance) -> str:
    """The name of a disturbance in the output of a run."""
    return disturbance.__name__.replace("_", " ")
