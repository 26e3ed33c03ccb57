"""The simulator's fault injector: causes the faults that the run's plan allows, at random moments.

The idea: each kind of fault is a method of the same name, which also plans the end of its fault
(restart, mend, resume). So the cluster recovers between faults, unless they happen to overlap.

The rule it protects: no fault takes away what a correct cluster needs. Disks lose only unsynced
data, unless a kind of fault says otherwise."""

from __future__ import annotations

import errno
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from aegis_cluster.testing.plan import DISK_FAULTS, SHARDS_MAX
from aegis_cluster.testing.simulator.disk import SimulatedCrash
from aegis_cluster.testing.simulator.scheduler import MS

if TYPE_CHECKING:
    import random

    from aegis_cluster.testing.plan import Plan
    from aegis_cluster.testing.simulator.disk import SimulatedDisk
    from aegis_cluster.testing.simulator.network import Network
    from aegis_cluster.testing.simulator.node import SimulatedNode
    from aegis_cluster.testing.simulator.operations import Operations
    from aegis_cluster.testing.simulator.scheduler import Scheduler


class FaultScheduler:
    """Causes faults from `begin` until `heal`, which undoes them."""

    def __init__(
        self,
        *,
        plan: Plan,
        rng: random.Random,
        scheduler: Scheduler,
        network: Network,
        nodes: Sequence[SimulatedNode],
        operations: Operations,
    ) -> None:
        self.acts: list[str] = []
        """The faults that it has caused, for the report."""
        self.client_crashes = 0
        """The number of clients that should be replaced; the simulation replaces them."""
        self._plan = plan
        self._rng = rng
        self._scheduler = scheduler
        self._network = network
        self._nodes = nodes
        self._operations = operations
        self._active = False
        self._kinds = sorted(plan.faults)
        self._victim = rng.choice(list(nodes))
        """The only node whose disk damages synced data."""
        self._victim.keeps_settled = any(kind in DISK_FAULTS for kind in plan.faults)
        self._weights = [plan.faults[kind] for kind in self._kinds]

    def begin(self) -> None:
        self._active = True
        self._network.faults = self._plan.network
        for node in self._nodes:
            node.restart_after_us = self._restart_pause
        self._plan_next()

    def heal(self) -> None:
        """End all faults. A minority of the nodes may stay dead until `revive`, as the plan
        says."""
        self._active = False
        dead = self._rng.sample(range(len(self._nodes)), self._plan.down_after_heal)
        self._network.mend()
        self._network.faults = type(self._network.faults)()
        for index, node in enumerate(self._nodes):
            node.disk.forget_faults()
            node.disk.capacity = None
            node.end_hang()
            node.traits.sync_slow = 0.0
            if index in dead:
                node.restart_after_us = _never
                node.kill("stays down for a while")
                node.held_down = True
            else:
                self._restart_node(node)

    def revive(self) -> None:
        """Start the nodes that `heal` left dead."""
        for node in self._nodes:
            node.held_down = False
            self._restart_node(node)

    def _restart_node(self, node: SimulatedNode) -> None:
        node.restart_after_us = _soon
        node.resume()
        if not node.up:
            node.start()

    def _plan_next(self) -> None:
        if self._kinds:
            pause_us = int(self._rng.expovariate(1 / self._plan.fault_every_us)) + MS
            self._scheduler.after(pause_us, self._act)

    def _act(self) -> None:
        if self._active:
            self.strike()
            self._plan_next()

    def strike(self) -> None:
        """Cause one of the plan's faults now."""
        kind = self._rng.choices(self._kinds, self._weights)[0]
        self.acts.append(f"{self._scheduler.now_us} {kind}")
        getattr(self, f"_{kind}")()

    def _restart_pause(self) -> int | None:
        """The time until an ended process starts again, in microseconds."""
        if not self._active:
            return 50 * MS
        return self._rng.choice((1 * MS, 50 * MS, 300 * MS, 1_500 * MS))

    def _some_node(self) -> SimulatedNode:
        return self._rng.choice(self._nodes)

    def _numbers(self) -> list[int]:
        return [node.number for node in self._nodes]

    # ---- processes and machines

    def _kill(self) -> None:
        self._some_node().kill()

    def _kill_shard(self) -> None:
        """Kill one process of a node; the others continue."""
        node = self._some_node()
        node.kill_shard(self._rng.randrange(node.shards))

    def _kill_gateway(self) -> None:
        self._some_node().kill_gateways()

    def _reshard(self) -> None:
        """Restart a node with another number of shards."""
        self._some_node().reshard(self._rng.randint(1, SHARDS_MAX))

    def _wipe(self) -> None:
        """Delete the directory of a node, if a majority of each log keeps its data without it."""
        node = self._some_node()
        if self._operations.survives_loss_of(node):
            self.acts.append(f"{self._scheduler.now_us} node {node.number} is wiped")
            node.wipe()

    def _move(self) -> None:
        """Ask the controller to add, remove or move a replica."""
        self.acts.append(f"{self._scheduler.now_us} {self._operations.move_one(self._rng)}")

    def _power(self) -> None:
        self._some_node().lose_power()

    def _power_all(self) -> None:
        for node in self._nodes:
            node.lose_power()

    def _disk_crash(self) -> None:
        """Fail the power during one of the next 30 disk operations of a node."""
        self._crash_within(30, self._some_node().disk)

    def _crash_within(self, operations: int, disk: SimulatedDisk) -> None:
        left = self._rng.randint(1, operations)

        def before(operation: str, path: str) -> None:
            nonlocal left
            left -= 1
            if left <= 0:
                raise SimulatedCrash

        disk.before = before

    def _growth(self) -> None:
        """When a journal of a node grows next, fail the power during it or soon afterwards, or
        refuse the space, as a quota does."""
        disk = self._some_node().disk

        def before_growth(path: str) -> None:
            if "/journal-" not in path:
                return
            disk.before_growth = None
            if self._rng.random() < 0.3:
                disk.fail_next("write", path, errno.EDQUOT)
            else:
                self._crash_within(6, disk)

        disk.before_growth = before_growth

    def _pause(self) -> None:
        self._pause_for(self._some_node(), 100, 700, 2_000)

    def _pause_shard(self) -> None:
        """Pause one shard beside its running gateways, mostly until their links give it up."""
        node = self._some_node()
        node.pause_shard(self._rng.randrange(node.shards))
        self._scheduler.after(self._rng.choice((300, 1_300, 2_000, 3_000)) * MS, node.resume)

    def _pause_for(self, node: SimulatedNode, *choices_ms: int) -> None:
        node.pause()
        self._scheduler.after(self._rng.choice(choices_ms) * MS, node.resume)

    def _kill_coordinator(self) -> None:
        """Kill a node that coordinates groups or transactions."""
        nodes = self._operations.coordinating_nodes()
        if nodes:
            self._rng.choice(nodes).kill("killed as a coordinator")

    def _pause_coordinator(self) -> None:
        """Pause a node that coordinates groups or transactions. It continues in the belief that it
        still does."""
        if nodes := self._operations.coordinating_nodes():
            self._pause_for(self._rng.choice(nodes), 700, 2_000)

    def _pause_kill(self) -> None:
        """Pause one node while the others continue. Then fail the power of one of those, and leave
        it alone with the paused one: what it had acknowledged must still be there."""
        lagging, killed, others = self._three_parts()
        if killed is None:
            return
        lagging.pause()

        def reverse() -> None:
            killed.lose_power()
            for node in others:
                node.pause()
                self._scheduler.after(1_500 * MS, node.resume)
            lagging.resume()

        self._scheduler.after(self._rng.choice((100, 300, 700)) * MS, reverse)

    def _cut_kill(self) -> None:
        """Do as `_pause_kill` does, with network cuts in place of pauses."""
        lagging, killed, others = self._three_parts()
        if killed is None:
            return
        self._isolate([lagging.number])

        def reverse() -> None:
            killed.lose_power()
            self._network.mend()
            self._isolate([node.number for node in others])
            self._scheduler.after(1_500 * MS, self._network.mend)

        self._scheduler.after(self._rng.choice((100, 300, 700)) * MS, reverse)

    def _three_parts(self) -> tuple[SimulatedNode, SimulatedNode | None, list[SimulatedNode]]:
        """A node that falls behind, one that is killed, and those that are kept away afterwards."""
        nodes = list(self._nodes)
        self._rng.shuffle(nodes)
        away = (len(nodes) - 1) // 2
        return nodes[0], nodes[1] if away else None, nodes[2 : 2 + away]

    def _isolate(self, some: Sequence[int]) -> None:
        """Cut these nodes from the others until something mends the network."""
        self._network.cut(self._between(some), break_after_us=self._break_after())

    # ---- network

    def _between(self, some: Collection[int]) -> list[tuple[int, int]]:
        """The (from, to) pairs between these nodes and the others, in both directions. Clients
        reach all.
        """
        pairs = [(a, b) for a in self._numbers() for b in self._numbers()]
        return [(a, b) for a, b in pairs if (a in some) != (b in some)]

    def _break_after(self) -> int | None:
        return self._rng.choice((None, 1, 300 * MS, 1_500 * MS))

    def _cut(self, pairs: list[tuple[int, int]]) -> None:
        self._network.cut(pairs, break_after_us=self._break_after())
        self._scheduler.after(self._rng.choice((200, 800, 2_000)) * MS, self._network.mend)

    def _cut_node(self) -> None:
        self._cut(self._between([self._some_node().number]))

    def _cut_half(self) -> None:
        self._cut(self._between([n for n in self._numbers() if self._rng.random() < 0.5]))

    def _cut_one_way(self) -> None:
        source = self._some_node().number
        side = 1 if self._rng.random() < 0.5 else 0
        self._cut([pair for pair in self._between([source]) if pair[side] == source])

    def _block(self) -> None:
        """Drop the connections that a node opens to the others, or those that they open to it."""
        number = self._some_node().number
        side = self._rng.randrange(2)
        self._network.block([pair for pair in self._between([number]) if pair[side] == number])
        self._scheduler.after(self._rng.choice((800, 2_000, 4_000)) * MS, self._network.mend)

    def _cut_leader(self) -> None:
        """Cut a node that leads a partition from all others; for a while, it does not know that it
        is replaced."""
        leaders = [node.number for node in self._nodes if node.leads_something]
        if leaders:
            self._cut(self._between([self._rng.choice(leaders)]))

    def _cut_coordinator(self) -> None:
        """Cut a coordinator from the other replicas of its log. It still reaches the other
        nodes."""
        coordinators = self._operations.coordinators()
        if coordinators:
            replica = self._rng.choice(coordinators).replica
            members = {int(member.node) for member in replica.membership.members}
            ways = self._between([int(replica.me.node)])
            self._cut([way for way in ways if members.issuperset(way)])

    def _hide(self) -> None:
        """Cut a node from all clients, but not from other nodes, so it continues to lead."""
        hidden = self._network.hidden
        number = self._some_node().number
        hidden.add(number)
        pause_us = self._rng.choice((200, 800, 2_000)) * MS
        self._scheduler.after(pause_us, lambda: hidden.discard(number))

    def _reset(self) -> None:
        self._network.reset_some(self._rng.choice((0.2, 1.0)))

    # ---- disks and clocks

    def _sync_error(self) -> None:
        self._some_node().disk.fail_next("sync")

    def _hung_sync(self) -> None:
        """Let the syncs of a node hang for a while, in its shards' loops or in their threads."""
        node = self._some_node()
        node.hang_syncs(in_loop=self._rng.random() < 0.7)
        self._scheduler.after(self._rng.choice((800, 2_000, 4_000)) * MS, node.end_hang)

    def _write_error(self) -> None:
        self._some_node().disk.fail_next("write")

    def _disk_full(self) -> None:
        disk = self._some_node().disk
        disk.capacity = disk.used() + self._rng.choice((0, 500, 3_000))

        def free() -> None:
            disk.capacity = None

        self._scheduler.after(self._rng.choice((100, 1_000)) * MS, free)

    def _rot(self) -> None:
        """Flip a bit of stored data."""
        if byte := self._some_settled():
            self._victim.disk.flip_bit(*byte, self._rng.randrange(8))
            self._maybe_kill()

    def _roll_back(self) -> None:
        """Restore the content that a block of a segment had one checkpoint earlier."""
        if (byte := self._some_settled()) is None:
            return
        path, position = byte
        start = position - position % 512
        older = _merged(self._victim.older).get(path, b"")[start : start + 512]
        if older:
            self._victim.disk.roll_back(path, start, older.ljust(512, b"\0"))
            self._maybe_kill()

    def _cut_tail(self) -> None:
        """Cut the end of a segment."""
        if byte := self._some_settled():
            self._victim.disk.cut(*byte)
            self._victim.kill("its disk lost the end of a segment")

    def _some_settled(self) -> tuple[str, int] | None:
        """A position in a segment that was durable at the last checkpoint and has not changed
        since."""
        victim = self._victim
        now = victim.disk.stored(".log")
        settled = _merged(victim.settled)
        same = [path for path, was in sorted(settled.items()) if _starts(now, path, was)]
        if not same:
            return None
        path = self._rng.choice(same)
        return path, self._rng.randrange(len(settled[path]))

    def _maybe_kill(self) -> None:
        if self._rng.random() < 0.7:
            self._victim.kill("its disk was damaged")

    def _wall_jump(self) -> None:
        traits = self._some_node().traits
        traits.wall_offset_ms += self._rng.choice((-86_400_000, -700, 700, 86_400_000))

    def _wrong_boot(self) -> None:
        """Restart a machine with a wrong clock, and correct the clock later, as NTP does."""
        node = self._some_node()
        node.lose_power("its clock is wrong from now on")
        node.traits.wall_offset_ms = self._rng.choice(
            (-691_200_000, 691_200_000, -1_600_000_000_000)
        )

        def set_right() -> None:
            node.traits.wall_offset_ms = 0

        self._scheduler.after(self._rng.choice((400, 2_500)) * MS, set_right)

    # ---- clients and operators

    def _client_crash(self) -> None:
        self.client_crashes += 1

    def _step_down(self) -> None:
        """Move the leaderships of a node to other nodes, as an operator does."""
        self._some_node().step_aside()


def _merged(by_shard: dict[int, dict[str, bytes]]) -> dict[str, bytes]:
    return {path: data for _, files in sorted(by_shard.items()) for path, data in files.items()}


def _starts(now: dict[str, bytes], path: str, was: bytes) -> bool:
    return len(was) > 0 and now.get(path, b"").startswith(was)


def _never() -> None:
    return None


def _soon() -> int:
    return 50 * MS
