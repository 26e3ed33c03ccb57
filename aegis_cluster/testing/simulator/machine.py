"""A machine of a simulated cluster: its disk, its clocks, and the parameters of its processes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import versions
from aegis_cluster.broker.context import ShardContext
from aegis_cluster.broker.machine_clock import MachineClock
from aegis_cluster.config import PORTS_PER_SHARD, NodeAddress
from aegis_cluster.ids import Member, NodeId, ShardId
from aegis_cluster.testing.plan import MachineTraits
from aegis_cluster.testing.simulator.disk import SimulatedDisk
from aegis_cluster.testing.simulator.network import FIRST_HOST, Port
from aegis_cluster.testing.simulator.scheduler import MS, START_MS

if TYPE_CHECKING:
    import random

    from aegis_cluster.broker.network.supervisor_channel import SupervisorChannel
    from aegis_cluster.cluster.address_book import AddressBook
    from aegis_cluster.storage.types import StoreLimits
    from aegis_cluster.testing.simulator.network import Network
    from aegis_cluster.testing.simulator.object_store import SimulatedStore
    from aegis_cluster.testing.simulator.scheduler import Scheduler
    from aegis_cluster.wire.descriptions import Listener

NODE_DIR: Final = "/node"
CLUSTER_ID: Final = "simulated"


class Machine:
    """The machine of one node. If its disk is wiped, it gets an empty one and a new member id."""

    def __init__(
        self,
        *,
        number: int,
        initial_members: Sequence[Member],
        scheduler: Scheduler,
        network: Network,
        rng: random.Random,
        limits: StoreLimits,
        shards: int = 1,
        finalized: int = versions.NEWEST,
    ) -> None:
        self.cluster_id = CLUSTER_ID
        self.number = number
        self.name = f"node-{number}"
        self.member = Member(NodeId(number), f"incarnation-{number}")
        if number <= len(initial_members):
            self.member = initial_members[number - 1]
        self.address = self.address_of(number)
        self.join: tuple[NodeAddress, ...] = ()
        """Other nodes' addresses in its configuration file, if it was added or has moved."""
        self.book: AddressBook | None = None
        """The nodes' addresses, as stored in its data directory."""
        self.directory = NODE_DIR
        self.disk = new_disk()
        self.finalized = finalized
        """The release whose formats its directory has; see `node.directory.identity`."""
        self.has_gone_back = False
        """Whether its disk was rolled back to an old copy, so that it became a new member."""
        self.limits = limits
        self.traits = MachineTraits()
        self.shards = shards
        self.scheduler = scheduler
        self.network = network
        self.rng = rng
        self.paused = False
        self.syncs_hang = False
        """Whether no sync returns for now."""
        self.syncs_in_loop = False
        """Whether a shard's loop waits for such a sync, as it does with a quick disk."""
        self.supervisor: SupervisorChannel | None = None
        self.group_retention_ms: int | None = None
        self.listeners: tuple[Listener, ...] = ()
        """Where Kafka clients reach it, from its next start on."""
        self.rack = ""
        self.remote_storage: SimulatedStore | None = None
        """Takes effect at the next start."""
        self.run_job: Callable[[Any, Callable[[], None]], None] = lambda _process, job: job()
        """Runs a job of a process's helper thread; `ThreadPreemption` may pause it."""
        self.keeps_settled = False
        """Whether faults may corrupt its synced data, for which it tracks `settled`."""
        self.settled: dict[int, dict[str, bytes]] = {}
        """The stored segments at the last checkpoint of each shard. Damage there cannot be a torn
        tail."""
        self.older: dict[int, dict[str, bytes]] = {}
        """The stored segments, one checkpoint earlier."""
        self._initial_members = tuple(initial_members)
        self._powers = 0
        """The number of power losses."""

    def run_catching_crash(
        self, shard: int | None, call: Callable[..., None], *arguments: Any
    ) -> None:
        """Run a part of a shard's process (or of the node, if shard is None), and end the process
        if that fails."""
        raise NotImplementedError

    # ---- clocks

    @property
    def now_ms(self) -> int:
        """The monotonic clock of this machine."""
        return int(self.scheduler.now_us * (1 + self.traits.drift)) // MS

    def clock(self) -> MachineClock:
        """The clock of a process that starts now."""
        return MachineClock(
            read_wall_ms=lambda: (
                START_MS + self.traits.wall_offset_ms + self.scheduler.now_us // MS
            ),
            steady_ms=lambda: self.scheduler.now_us // MS,
            boot=f"machine {self.number}, power {self._powers}",
            is_kept_right=lambda: self.traits.wall_offset_ms == 0,
        )

    # ---- its identity

    @property
    def is_initial_member(self) -> bool:
        return self.member in self._initial_members

    def context(self, shard: int, boot: int) -> ShardContext:
        """The start parameters of a shard's process."""
        return ShardContext(
            cluster_id=self.cluster_id,
            me=self.member,
            name=self.name,
            address=self.address,
            shard=ShardId(shard),
            shards=self.shards,
            boot_id=f"{self.number}-{boot}",
            initial_members=self._initial_members if self.is_initial_member else (),
            peers=()
            if self.join
            else tuple(self.address_of(m.node) for m in self._initial_members),
            join=self.join,
            book=self.book,
            finalized=self.finalized,
            listeners=self.listeners,
            rack=self.rack,
            has_gone_back=self.has_gone_back,
            group_retention_ms=self.group_retention_ms,
            remote_storage="" if self.remote_storage is None else str(self.remote_storage),
        )

    def note_release(self, release: int) -> None:
        """Note that the cluster is finalized, so that no older program opens the directory."""
        self.finalized = release

    def store_book(self, book: AddressBook) -> None:
        self.book = book

    @staticmethod
    def address_of(node: int) -> NodeAddress:
        """The first address of a simulated node; no real socket is bound there."""
        return NodeAddress(FIRST_HOST, 7_000 + 100 * node)

    def checkpointed(self, shard: int, stored: dict[str, bytes]) -> None:
        """Note the segments that a shard's checkpoint found stored."""
        self.older[shard] = self.settled.get(shard, {})
        self.settled[shard] = stored


def process_at(endpoint: str) -> tuple[str, Port]:
    """The host of a node's endpoint, and the process that has its port."""
    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    node, rest = divmod(int(port) - 7_000, 100)
    return host, Port(node, rest // PORTS_PER_SHARD)


def new_disk() -> SimulatedDisk:
    disk = SimulatedDisk()
    disk.make_dir(NODE_DIR)
    disk.sync_dir("/")
    return disk
