"""One node of a simulated cluster: a machine, and the shard processes and gateways on it.

A node starts like a real one: it prepares its directory for the number of shards, then it starts
each shard's process. A shard that ends alone is restarted alone, as the supervisor does; a power
loss ends all of them.

`settled` and `older` are copies of the synced segments,
for faults that corrupt them. A disk has "gone back" if it was rolled back to an old copy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from aegis_cluster import versions
from aegis_cluster.broker.disk_rollback import DiskRolledBack
from aegis_cluster.broker.metadata.removal import NodeRemoved
from aegis_cluster.config import NodeAddress, control_endpoint
from aegis_cluster.errors import Corruption, StorageFailed
from aegis_cluster.ids import LogId, Member, NodeId
from aegis_cluster.storage.node_dir import prepare_node_dir
from aegis_cluster.testing.simulator.disk import SimulatedCrash, SimulatedDisk
from aegis_cluster.testing.simulator.machine import Machine, new_disk
from aegis_cluster.testing.simulator.process import SimulatedProcess

if TYPE_CHECKING:
    import random

    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.shard import Shard
    from aegis_cluster.cluster.address_book import AddressBook


class GatewayOfNode(Protocol):
    """A gateway, as its node sees it; see `gateways`."""

    failures: list[str]

    def end(self, *, silent: bool = False) -> None: ...

    def pause(self) -> None: ...

    def resume(self) -> None: ...


class DiskCopy(NamedTuple):
    """A snapshot of a node's disk, with what a simulated node keeps beside it."""

    disk: SimulatedDisk
    member: Member
    book: AddressBook | None
    has_gone_back: bool


class SimulatedNode(Machine):
    """A machine with its shard processes, which can be killed, paused and restarted.

    on_turn: called after each turn of a process.
    rest: see `Machine`.
    """

    process_kind = SimulatedProcess

    def __init__(
        self, *, on_turn: Callable[[Machine, SimulatedProcess], None] | None = None, **rest: Any
    ) -> None:
        super().__init__(**rest)
        self.up = False
        self.held_down = False
        """While this is True, `start` does nothing, since a fault keeps the node down."""
        self.is_destroyed = False
        self.ends: list[str] = []
        """The reasons why its processes ended, for the report."""
        self.restart_after_us: Callable[[], int | None] = lambda: None
        """Gives the microseconds until a process that ended starts again; None leaves it down."""
        self.gateways: list[GatewayOfNode] = []
        self._boots = 0
        self._wipes = 0
        self._may_be_old = False
        self._on_turn = on_turn
        self._processes: list[SimulatedProcess] = []
        """A process for each shard that ever ran here; those beyond `shards` are down."""

    # ---- state and leadership

    def running(self) -> Iterator[Shard]:
        """The shards that are up now."""
        for process in self._processes:
            if process.shard is not None:
                yield process.shard

    def partitions(self) -> Iterator[tuple[LogId, Partition]]:
        """All replicas that are open on this node."""
        for shard in self.running():
            yield from shard.manager.partitions.items()

    def partition(self, log_id: LogId) -> Partition | None:
        """Return this node's replica of a log, if it is open now."""
        for number, partition in self.partitions():
            if number == log_id:
                return partition
        return None

    def has_cause_for(self, damage: str) -> bool:
        """Whether a replica here may be right in reporting this damage."""
        return self.keeps_settled

    @property
    def leads_something(self) -> bool:
        return any(partition.leads for _, partition in self.partitions())

    def step_aside(self) -> None:
        """Transfer every leadership to other nodes, as a graceful stop does."""
        for process in self._processes:
            process.step_aside()

    # ---- start, stop and faults

    def start(self) -> None:
        """Prepare the directory and start every shard."""
        if self.up or self.held_down or self.is_destroyed:
            return
        self.up = True
        self.paused = False
        self.run_catching_crash(None, self._prepare)
        for number in range(self.shards):
            if self.up:  # the power may go while another shard recovers
                self._start_process(number)

    def _prepare(self) -> None:
        prepare_node_dir(self.disk, self.directory, self.shards, limits=self.limits)

    def _start_process(self, number: int) -> None:
        while number >= len(self._processes):
            self._processes.append(self.process_kind(self, len(self._processes), self._on_turn))
        self._boots += 1
        self._processes[number].start(self._boots)

    def kill(self, why: str = "killed") -> None:
        """Kill all processes; written data stays in the page cache."""
        if self.up:
            self.disk.restart()
            self._ended(why, silent=False)

    def destroy(self, why: str) -> None:
        """End it for good."""
        self.is_destroyed = True
        self.kill(why)

    def lose_power(self, why: str = "power lost") -> None:
        """End all processes; any subset of the unsynced data is lost."""
        if self.up:
            self._powers += 1  # the number of power losses
            self.disk.crash(self.rng)
            self._ended(why, silent=self.rng.random() < 0.5)

    def wipe(self) -> SimulatedDisk:
        """Replace the disk by an empty one and return the old one. The node restarts as another
        member."""
        self.kill("its disk was wiped")
        lost = self.disk
        self.disk = new_disk()
        self.member = self._next_member()
        self.finalized = versions.FLOOR  # until it has joined, and reads the cluster's release
        self.settled = {}
        self.older = {}
        self.book = None
        self._may_be_old = self.has_gone_back = False
        return lost

    def move_to(self, host: str, join: Sequence[NodeAddress]) -> None:
        """Restart at another address.

        join: the addresses of other nodes in its file.
        """
        self.kill(f"it moves to {host}")
        self.network.moved[self.number] = host
        self.address = self.address._replace(host=host)
        self.join = tuple(join)

    def _next_member(self) -> Member:
        """The member that an empty directory makes of this node."""
        self._wipes += 1
        return Member(self.member.node, f"incarnation-{self.number}-{self._wipes}")

    def give_back(self, disk: SimulatedDisk, member: Member) -> None:
        """Restore a lost disk and the member that it belongs to."""
        self.kill("it gets its old disk back")
        self.disk = disk
        self.member = member
        self.disk.restart()

    def copy_disk(self) -> DiskCopy:
        """Take a snapshot of the disk, also while the node runs."""
        return DiskCopy(self.disk.copy(), self.member, self.book, self.has_gone_back)

    def restore(self, copy: DiskCopy) -> None:
        """Replace the disk by a snapshot, as after a loss of power."""
        self.kill("its disk goes back in time")
        self.disk = copy.disk.copy()
        self.member = copy.member
        self.book = copy.book
        self.disk.crash(self.rng)
        self.has_gone_back = copy.has_gone_back
        self._may_be_old = True
        self.settled = {}
        self.older = {}

    def _renew(self) -> None:
        """Become a new member with the same files, as the supervisor has it done."""
        self.member = self._next_member()
        self.has_gone_back = True

    def reshard(self, shards: int) -> None:
        """Restart with another number of shards."""
        self.kill(f"it is to run {shards} shards")
        self.shards = shards
        self.settled = {}
        self.older = {}

    def kill_shard(self, number: int, why: str = "killed alone") -> None:
        """End one process; it is restarted alone."""
        process = self._processes[number] if number < len(self._processes) else None
        if process is None or not process.up:
            return
        self.ends.append(f"{self.scheduler.now_us} shard {number}: {why}")
        process.end(silent=False)
        self.disk.open_files.pop(number, None)
        pause_us = self.restart_after_us()
        if pause_us is not None:
            self.scheduler.after(pause_us, self._restart_shard, number)

    def kill_gateways(self) -> None:
        """End the processes of its gateways; they start again at once."""
        for gateway in self.gateways:
            gateway.end()

    def _restart_shard(self, number: int) -> None:
        process = self._processes[number]
        if self.up and number < self.shards and not process.up:
            self._start_process(number)

    def _ended(self, why: str, *, silent: bool) -> None:
        self.ends.append(f"{self.scheduler.now_us} {why}")
        self.up = False
        for process in self._processes:
            process.end(silent=silent)
        for gateway in self.gateways:
            gateway.end(silent=silent)
        pause_us = self.restart_after_us()
        if pause_us is not None:
            self.scheduler.after(pause_us, self.start)

    def pause(self) -> None:
        """Stop all processes, as SIGSTOP does."""
        self.paused = True
        for gateway in self.gateways:
            gateway.pause()

    def pause_shard(self, number: int) -> None:
        """Stop one shard until `resume`, while the gateways and the other shards continue."""
        for process in self._processes[number : number + 1]:
            process.paused_alone = True

    def resume(self) -> None:
        if self.paused or any(process.paused_alone for process in self._processes):
            self.paused = False
            for process in self._processes:
                process.wake()
            for gateway in self.gateways:
                gateway.resume()

    def hang_syncs(self, *, in_loop: bool) -> None:
        """Let no sync return until `end_hang`. Connections stay open, and answer pings."""
        self.syncs_hang = True
        self.syncs_in_loop = in_loop

    def end_hang(self) -> None:
        self.syncs_hang = False

    def stall_loops(self, time_us: int) -> None:
        """Give the shards' loops no turn for a while, as a limit of CPU time does. One that is
        stalled already gets a turn first."""
        for process in self._processes:
            process.stall(time_us)

    def run_catching_crash(
        self, shard: int | None, call: Callable[..., None], *arguments: Any
    ) -> None:
        """Run a call, and turn a simulated crash or a failure of storage into the end of its
        process."""
        self.disk.user = shard
        try:
            call(*arguments)
        except SimulatedCrash:
            self.lose_power("power lost within a disk operation")
        except NodeRemoved as removed:
            self.destroy(str(removed))
        except DiskRolledBack as went_back:
            if not self._may_be_old:
                raise
            self._may_be_old = False
            self.kill(str(went_back))
            self._renew()
            self.scheduler.after(0, self.start)
        except (StorageFailed, Corruption) as error:
            why = f"{type(error).__name__}: {error}"
            if shard is None:
                self.kill(why)
            else:
                self.kill_shard(shard, why)


def bootstrap_of(nodes: Iterable[SimulatedNode]) -> str:
    """The addresses of the nodes, for `StreamingEngine.connect`."""
    return ",".join(control_endpoint(*node.address) for node in nodes)


def initial_members_of(nodes: int) -> tuple[Member, ...]:
    """The initial members of a cluster with this number of nodes."""
    return tuple(Member(NodeId(n), f"incarnation-{n}") for n in range(1, nodes + 1))


def new_nodes(
    count: int,
    new_rng: Callable[[], random.Random],
    kind: type[SimulatedNode] = SimulatedNode,
    **rest: Any,
) -> list[SimulatedNode]:
    """Create the nodes of one cluster.

    new_rng: makes a random generator for each.
    rest: see `Machine`.
    """
    initial_members = initial_members_of(count)
    return [
        kind(number=number, initial_members=initial_members, rng=new_rng(), **rest)
        for number in range(1, count + 1)
    ]
