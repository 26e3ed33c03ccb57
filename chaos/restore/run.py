"""One seed: a shop under faults is backed up twice, and restored a month later.

The restore loses its power at random steps. Then its cluster starts, and the shop goes on in it.
One topic is restored beside it by a command that is killed, and at last a node loses its disk, so
that a new replica has to make do with what was restored.
"""

from __future__ import annotations

import asyncio
import copy
import random
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from unittest import mock

from aegis_cluster import AegisError, StreamingEngine
from aegis_cluster.backup.create import create_backup
from aegis_cluster.backup.reader import Backup
from aegis_cluster.backup.restore.directory import DATA_DIRECTORY, reclaim, write_node_directories
from aegis_cluster.backup.restore.logs import SavedCluster
from aegis_cluster.backup.restore.staging import staged
from aegis_cluster.backup.restore.topic import TopicRestore
from aegis_cluster.basics.project import NODES_DIRECTORY
from aegis_cluster.broker.transactions.markers import MarkerSender, MarkerToSend
from aegis_cluster.errors import ConfigError
from aegis_cluster.ids import GROUPS_TOPIC
from aegis_cluster.node.directory.identity import RESTORE_NAME, read_identity
from aegis_cluster.node_config import NodeConfig
from aegis_cluster.storage.files.disk import make_dir_durable
from aegis_cluster.testing import simulated
from aegis_cluster.testing.knobs import TINY_CACHE, patched
from aegis_cluster.testing.plan import SMALL_STORE
from aegis_cluster.testing.simulator.disk import SimulatedCrash, SimulatedDisk
from aegis_cluster.testing.simulator.machine import NODE_DIR, Machine, new_disk
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive
from aegis_cluster.testing.simulator.scheduler import SECOND
from aegis_cluster.testing.simulator.watch import content_of
from chaos.restore.shop import (
    CALL_S,
    COPIES,
    AcknowledgedData,
    Broken,
    RestorePrograms,
    records,
    require,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator

    from aegis_cluster.testing.world import World


DIRECTORY: Final = "/restored"
MONTH_US: Final = 30 * 24 * 3_600 * SECOND
LATE: Final = (*COPIES, GROUPS_TOPIC, "events")
KILLS: Final = 4
FAULTS: Final = {"kill": 1, "power": 1}


class Taken(NamedTuple):
    """Backups of a shop. before: what was known before the last. shop: as it was afterwards."""

    archive: MemoryArchive
    before: AcknowledgedData
    shop: RestorePrograms


def run_seed(seed: int) -> list[str]:
    """Return a sentence for each problem."""
    try:
        with patched(TINY_CACHE if seed % 2 else ()):
            restore_and_go_on(seed, back_up(seed))
    except Broken as error:
        return [str(error)]
    return []


def back_up(seed: int) -> Taken:
    rng = random.Random(f"backup {seed}")
    shop, nodes, archive = RestorePrograms(rng), rng.choice((1, 3)), MemoryArchive()
    faults = FAULTS if rng.random() < 0.3 else None
    with simulated(seed, nodes=nodes, shards=rng.choice((1, 2)), faults=faults) as world:
        ask(world, lambda engine: shop.prepare(engine, nodes))
        for program in shop.programs:
            world.start(shop.keep_running(world.bootstrap, program))
        for lost in ((), rng.choice(((), LATE, LATE))):
            world.run(asyncio.sleep(rng.uniform(0.5, 2)))
            world.heal()
            with _markers_lost(lost):
                world.run(asyncio.sleep(0.5))
                before = copy.deepcopy(shop.known)
                ask(world, lambda engine: create_backup(engine.cluster, archive, timeout_s=CALL_S))
    return Taken(archive, before, shop)


@contextmanager
def _markers_lost(topics: Collection[str]) -> Iterator[None]:
    """Keep decided transactions unfinished, which otherwise they are for milliseconds."""
    send = MarkerSender.send

    def send_some(sender: MarkerSender, markers: Iterable[MarkerToSend]) -> None:
        for marker in markers:
            if marker.participant.topic in topics and marker.participant.log % 2:
                marker.done(False)
            else:
                send(sender, [marker])

    with mock.patch.object(MarkerSender, "send", send_some):
        yield


def restore_and_go_on(seed: int, taken: Taken) -> None:
    """Raises `Broken`."""
    rng = random.Random(f"restore {seed}")
    saved, shop = SavedCluster(Backup(taken.archive)), copy.deepcopy(taken.shop)
    nodes, shards = rng.choice((1, 2, 3, 3, 5)), rng.choice((1, 1, 2))
    steps, disk = restore(saved, new_disk(), nodes), new_disk()
    for step in (rng.randrange(steps), *(steps - rng.randrange(30) for _ in range(KILLS - 1))):
        if restore_until(saved, disk, nodes, step, rng):
            break
    else:
        restore(saved, disk, nodes, rng.choice((shards, 3)))
    disk.crash(rng)
    with simulated(-1 - seed, nodes=nodes, shards=shards) as world:  # its own random ids
        start_from(world, disk)
        ask(world, lambda engine: shop.go_on(engine, taken.before))
        _restore_topic(world, saved, rng)
        if nodes >= 3:
            _replace_a_node(world, rng)


def ask[T](world: World, work: Callable[[StreamingEngine], Awaitable[T]]) -> T:
    """Run work with an engine of its own. Raises `Broken` if it fails or hangs."""

    async def connected() -> T:
        async with StreamingEngine.connect(world.bootstrap, request_timeout=CALL_S) as engine:
            return await work(engine)

    try:
        return world.run(connected(), timeout=3 * CALL_S)
    except (AegisError, TimeoutError) as error:
        raise Broken(f"{type(error).__name__}: {error}") from error


# ---- the directory


def restore(
    saved: SavedCluster,
    disk: SimulatedDisk,
    nodes: int,
    shards: int = 1,
    remote_storage: MemoryArchive | None = None,
) -> int:
    """Restore as the command does, but for the node files. Returns its number of steps."""
    first = disk.operations
    make_dir_durable(disk, DIRECTORY)
    peers = tuple(Machine.address_of(number) for number in range(1, nodes + 1))
    with staged(disk, DIRECTORY, partial(reclaim, saved.backup, disk)) as folder:
        data = Path(folder, DATA_DIRECTORY)
        configs = [
            NodeConfig(f"node-{n}", peer.base_port, data / f"node-{n}", peers, shards=shards)
            for n, peer in enumerate(peers, start=1)
        ]
        write_node_directories(
            saved, disk, folder, configs, store=SMALL_STORE, remote_storage=remote_storage
        )
        make_dir_durable(disk, f"{folder}/{NODES_DIRECTORY}")
    return disk.operations - first


def restore_until(
    saved: SavedCluster, disk: SimulatedDisk, nodes: int, step: int, rng: random.Random
) -> bool:
    """Restore, and lose the process or the power at a step. Returns whether a cluster is left."""
    last = disk.operations + step

    def before(_operation: str, _path: str) -> None:
        if disk.operations > last:
            raise SimulatedCrash

    disk.before = before
    try:
        with suppress(SimulatedCrash):
            restore(saved, disk, nodes)
    except ConfigError as error:
        raise Broken(f"a restore cannot be run again: {error}") from error
    if rng.random() < 0.7:
        disk.crash(rng)
    else:
        disk.restart()
    names = disk.list_dir(DIRECTORY) if disk.exists(DIRECTORY) else []
    is_refused = RESTORE_NAME in names or not names
    require(NODES_DIRECTORY in names or is_refused, f"an empty cluster would start beside {names}")
    require(NODES_DIRECTORY not in names or DATA_DIRECTORY in names, "node files without data")
    if NODES_DIRECTORY in names:
        disk.sync_dir(DIRECTORY)  # or a later loss of power would take it back to the step before
    return NODES_DIRECTORY in names


def start_from(world: World, disk: SimulatedDisk, after_us: int = MONTH_US) -> None:
    """Give each node its restored directory, some time after the backup."""
    world.scheduler.skip(after_us)
    files = disk.files()
    for node in world.nodes:
        source, node_disk = f"{DIRECTORY}/{DATA_DIRECTORY}/{node.name}", new_disk()
        try:
            identity = read_identity(disk, source)
        except AegisError as error:
            raise Broken(str(error)) from error
        if identity is None:
            raise Broken(f"{node.name} has no identity")
        directories = [NODE_DIR + path.removeprefix(source) for path in disk.directories(source)]
        for directory in directories:
            node_disk.make_dir(directory)
        for path, content in files.items():
            if path.startswith(f"{source}/"):
                file = node_disk.open(NODE_DIR + path.removeprefix(source), create=True)
                file.pwrite(content, 0)
                file.fdatasync()
        for directory in (NODE_DIR, *directories):
            node_disk.sync_dir(directory)
        node.give_back(node_disk, identity.member)
        node.cluster_id = identity.cluster_id
    for node in world.nodes:
        node.start()
    world.run(asyncio.sleep(5))  # retention and compaction have their turn
    for node in world.nodes:
        for _, replica in node.partitions():
            require(
                replica.integrity.damage is None,
                f"{replica.name} is damaged: {replica.integrity.damage}",
            )


# ---- in the restored cluster


def _restore_topic(world: World, saved: SavedCluster, rng: random.Random) -> None:
    source = rng.choice((*COPIES, "prices", "clicks"))

    async def command(engine: StreamingEngine) -> int:
        return await TopicRestore(saved, source, "again", lambda *_: None).run(
            engine.cluster, CALL_S
        )

    async def killed() -> None:
        async with StreamingEngine.connect(world.bootstrap) as engine:
            await command(engine)

    for _ in range(KILLS):
        program = world.start(killed())
        world.run(asyncio.sleep(rng.uniform(0, 0.15)))
        program.kill()
        if rng.random() < 0.3:
            node = rng.choice(world.nodes)
            node.lose_power()
            node.start()
    count = ask(world, command)
    world.run(asyncio.sleep(5 if source == "prices" else 0))  # for compaction
    again = _rows(ask(world, lambda engine: records(engine, "again")))
    first = _rows(ask(world, lambda engine: records(engine, source)))
    ends = [saved.log(p.log_id).end.offset for p in saved.table.topics[source].partitions]
    wanted = [record for record in first if record[1] < ends[record[0]]]
    if source == "clicks":  # both lose their oldest records, by other segments
        again, wanted, count = again[-10:], wanted[-10:], len(again[-10:])
    if source == "prices":
        again, wanted = _table(again), _table(wanted)
        count = len(again)
    require(again == wanted and count == len(again), f"{source} is not restored as it was")


def _table(rows: list[tuple[Any, ...]]) -> list[tuple[Any, ...]]:
    """Return what compaction leaves in the end."""
    return sorted(last for last in {row[2]: row for row in rows}.values() if last[3])


def _rows(read: Iterable[Any]) -> list[tuple[Any, ...]]:
    return [(r.partition, r.offset, r.key, r.payload, r.headers, r.timestamp) for r in read]


def _replace_a_node(world: World, rng: random.Random) -> None:
    node = rng.choice(world.nodes)
    node.wipe()
    node.start()

    def is_alike() -> bool:
        shard = next(node.running())
        table = shard.table
        if node.member not in (info.member for info in table.nodes.values()):
            return False
        for topic in table.topics.values():
            for _, log_id, members in topic.partitions:
                replicas = [world.nodes[member.node - 1].partition(log_id) for member in members]
                states = {
                    (r.replica.membership.voters, content_of(r.state)) if r else None
                    for r in replicas
                }
                if len(states) > 1 or (states.pop() or [()])[0] != tuple(sorted(members)):
                    return False
        return True

    for _ in range(60):
        world.run(asyncio.sleep(1))
        if is_alike():
            return
    raise Broken("a new replica does not get the state of the restored ones")
