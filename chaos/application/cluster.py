"""A simulated cluster as its administrator uses it. Each call lets time pass until it is done."""

from __future__ import annotations

import asyncio
import io
import shlex
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import TYPE_CHECKING, Any, Final, TypeVar

from aegis_cluster import StreamingEngine
from aegis_cluster.backup.create import create_backup
from aegis_cluster.backup.reader import Backup
from aegis_cluster.backup.restore.logs import SavedCluster
from aegis_cluster.broker.maintenance import compaction
from aegis_cluster.cli.app import app
from aegis_cluster.cluster import controller
from aegis_cluster.errors import GroupNotEmpty, SubscriptionInUse
from aegis_cluster.testing.knobs import patched
from aegis_cluster.testing.load.clients import LoadTopic
from aegis_cluster.testing.simulator.machine import new_disk
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive
from aegis_cluster.testing.simulator.node import bootstrap_of
from aegis_cluster.testing.simulator.operations import Operations
from aegis_cluster.testing.simulator.scheduler import SECOND
from aegis_cluster.testing.world import World
from chaos import new_nodes
from chaos.command_lines import with_yes
from chaos.restore.run import restore, start_from
from chaos.users import Users

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from aegis_cluster import ReceivedMessage
    from aegis_cluster.testing.simulator.node import SimulatedNode
    from aegis_cluster.testing.simulator.object_store import SimulatedStore
    from aegis_cluster.testing.simulator.program import Program

T = TypeVar("T")

WAIT_MAX_S: Final = 90
FOR_SPEED: Final = ((controller, "INTERNAL_PARTITIONS", 1), (compaction, "EVERY_MS", 200))


class Cluster(Users):
    """engine: the administrator's, whose calls `run` carries out."""

    store: SimulatedStore | None = None

    @contextmanager
    def running(self, seed: int, nodes: int) -> Iterator[None]:
        with self.with_keys(), patched(FOR_SPEED):
            self.world = World(seed, nodes=nodes)
            self.equip(self.world)
            try:
                self._connect()
                yield
            finally:
                self.world.close()

    def equip(self, world: World) -> None:
        """Give the nodes of a new world what they need beside the usual."""

    def equip_node(self, node: SimulatedNode) -> None:
        """The same for a node that is added."""

    def _connect(self) -> None:
        self.until("the cluster has formed", self.is_whole)
        self._admin = self.world.program("admin")
        self.engine = self.run(StreamingEngine.connect(self.bootstrap).start())

    @property
    def nodes(self) -> list[SimulatedNode]:
        return [node for node in self.world.nodes if not node.is_destroyed]

    @property
    def bootstrap(self) -> str:
        return bootstrap_of(self.nodes)

    def is_whole(self) -> bool:
        """Whether all nodes are members, and all replicas are where they belong."""
        operations = Operations(self.world.nodes, LoadTopic(""))
        leader = operations.controller()
        if leader is None or leader.table.is_moving:
            return False
        started = [info for info in leader.table.nodes.values() if info.boot_id]
        return len(started) == len(self.nodes) and operations.is_whole()

    # ---- time

    def run(self, work: Awaitable[T], program: Program | None = None) -> T:
        """Await something in a program, by default the administrator's."""

        async def wait() -> T:
            return await work

        program = program or self._admin
        task = program.start(wait())
        program.run_until(task.done, within_us=WAIT_MAX_S * SECOND)
        return task.result()

    def sleep(self, seconds: float) -> None:
        self.world.scheduler.run(self.world.scheduler.now_us + int(seconds * SECOND))

    def skip(self, seconds: int) -> None:
        """Move all clocks on, at no cost."""
        self.world.scheduler.skip(seconds * SECOND)

    def until(
        self,
        what: str,
        is_true: Callable[[], object],
        every_s: float = 0.25,
        within_s: float = WAIT_MAX_S,
    ) -> None:
        deadline = self.world.now + within_s
        while not is_true():
            if self.world.now > deadline:
                raise TimeoutError(f"Waited in vain until {what}.")
            self.sleep(every_s)

    # ---- commands

    def aegis(self, command: str) -> str:
        """Run a real command line, such as "group reset billing --to earliest", for its output."""
        words = [*with_yes(shlex.split(command)), "--bootstrap", self.bootstrap]
        output = io.StringIO()

        def is_done() -> bool:
            try:
                app.main(words, "aegis", standalone_mode=False)
            except GroupNotEmpty, SubscriptionInUse:  # a killed program's session goes on
                return False
            return True

        simulated = patched([(asyncio, "run", self.run)])
        with simulated, redirect_stdout(output), redirect_stderr(output):
            self.until(f"nothing is in the way of `{command}`", is_done, every_s=1)
        return output.getvalue()

    def topics(self) -> list[str]:
        return self.run(self.engine.list_topics())

    def records(self, topic: str) -> list[ReceivedMessage]:
        """Return the committed records of a topic, by partition and offset."""
        records = self.run(self.engine.history(topic, 100_000))
        return sorted(records, key=lambda record: (record.partition, record.offset))

    def payloads(self, topic: str) -> list[Any]:
        return [record.payload for record in self.records(topic)]

    def add_node(self) -> None:
        node = new_nodes.next_node(self.world.nodes[-1], self.world.seed, self.nodes[0].address)

        async def admit() -> None:
            await new_nodes.admit(node, self.engine.cluster, self.engine.deadline(None))

        self.run(admit())
        self.world.nodes.append(node)
        self.equip_node(node)
        node.start()

    def back_up(self, user: str, earlier: MemoryArchive | None = None) -> MemoryArchive:
        async def take() -> None:
            async with StreamingEngine.connect(self.bootstrap) as engine:
                await create_backup(engine.cluster, archive, timeout_s=30)

        archive = earlier or MemoryArchive()
        self.run(take(), self.world.program(user))
        return archive

    def restore(self, archive: MemoryArchive, nodes: int) -> None:
        """Become the cluster that is restored from a backup. All programs end with the old one."""
        old, disk = self.world, new_disk()
        old.close()
        with old.scheduler.surroundings:  # the new ids come from the seed
            restore(SavedCluster(Backup(archive)), disk, nodes, remote_storage=self.store)
        self.owners.clear()
        self.world = World(old.seed + 2**32, nodes=nodes)
        self.world.scheduler.skip(old.scheduler.now_us)
        self.equip(self.world)
        start_from(self.world, disk, after_us=600 * SECOND)
        self._connect()
