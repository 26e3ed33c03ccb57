"""One seed: a cluster under load loses a majority, is recovered, and the lost nodes come back.

The survivors are cut off first, so that they really lack acknowledged records, topics and ids. The
command is killed at a random moment, and a survivor loses its power in a random disk operation.
"""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple
from unittest import mock

from aegis_cluster import AegisError, StreamingEngine
from aegis_cluster.basics.topic_roles import SUBSCRIPTIONS_TOPIC
from aegis_cluster.broker.recovery.inventory import is_intact
from aegis_cluster.broker.replica.replicas import REPLICA_REMOVED
from aegis_cluster.cli.recover.steps import RecoveryRun
from aegis_cluster.client.admin import moves as admin_moves
from aegis_cluster.client.connection.cluster import ClusterClient, addresses_of
from aegis_cluster.cluster import controller, moves
from aegis_cluster.cluster.recovery import LEAP_MIN
from aegis_cluster.cluster.recovery_plan import RecoveryOptions
from aegis_cluster.errors import InvariantBroken
from aegis_cluster.ids import METADATA_LOG
from aegis_cluster.limits import MOVE_RATE_MIN
from aegis_cluster.testing import simulated
from aegis_cluster.testing.load.clients import LoadTopic
from aegis_cluster.testing.simulator.disk import SimulatedCrash
from aegis_cluster.testing.simulator.node import bootstrap_of
from aegis_cluster.testing.simulator.operations import Operations
from aegis_cluster.testing.simulator.watch import check_states
from aegis_cluster.wire.messages.moves import ChangeNode, LimitMoves
from chaos.recovery.clients import KEYS, ORDERS, PARTITIONS, SHRINKING, TRANSFERS, Clients

if TYPE_CHECKING:
    from collections.abc import Callable

    from aegis_cluster.cluster.recovery_plan import RecoveryPlan
    from aegis_cluster.testing.simulator.node import SimulatedNode
    from aegis_cluster.testing.world import World

WAIT_MAX_S: Final = 30


class Case(NamedTuple):
    """lost: the number of nodes that go. replicas: of users' topics. lag_s: how long the survivors
    are cut off before. fate: whether the lost nodes "return", "stay" away or are "replaced"."""

    nodes: int
    lost: int
    replicas: int
    shards: int = 1
    lag_s: float = 0.5
    fate: str = "return"
    kills: bool = True
    shrinks: bool = False
    """Whether compaction and retention are at work."""
    moves: str = ""
    """Whether the loss comes "after" or "during" the decommission of a node that survives it."""


def case_of(seed: int) -> Case:
    rng = random.Random(f"case {seed}")
    shape = rng.choice(
        [(3, 2, 3), (3, 2, 3), (3, 1, 2), (5, 2, 3), (5, 2, 3), (5, 3, 5), (5, 4, 5)]
    )
    fate = rng.choice(["return", "return", "stay", "replaced"])
    case = Case(
        *shape,
        rng.choice([1, 1, 2]),
        rng.choice([0, 0.2, 1.5]),
        fate,
        rng.random() < 0.8,
        rng.random() < 0.4,
    )
    if rng.random() < 0.4:
        nodes, lost = rng.choice([(4, 3), (4, 3), (4, 2), (5, 3), (5, 4)])
        case = case._replace(
            nodes=nodes, lost=lost, replicas=3, moves=rng.choice(["after", "during"])
        )
    return case


def run_seed(seed: int, case: Case | None = None) -> list[str]:
    """Return a sentence for each problem."""
    case = case or case_of(seed)
    fewer = mock.patch.object(controller, "INTERNAL_PARTITIONS", 2)  # for speed
    stays = mock.patch.object(moves, "remove_node", return_value=None)
    with fewer, stays, simulated(seed, nodes=case.nodes, shards=case.shards) as world:
        run = _Run(world, case, random.Random(f"run {seed}"))
        try:
            world.run(run.main())
        except (AegisError, InvariantBroken, TimeoutError) as error:
            run.problems.append(f"at {world.now:.1f} s: {error!r}")
        return run.problems + run.clients.ended


class _Run:
    def __init__(self, world: World, case: Case, rng: random.Random) -> None:
        self.world = world
        self.case = case
        self.rng = rng
        self.clients = Clients(world)
        self.problems: list[str] = []
        self.plans: list[RecoveryPlan] = []
        """Those that an operator has agreed to."""
        self.first: list[int] = []
        """The nodes of the first partition before any move."""
        self.lost: list[SimulatedNode] = []
        self.survivors: list[SimulatedNode] = []

    async def main(self) -> None:
        clients, case = self.clients, self.case
        async with StreamingEngine.connect(self.world.bootstrap, request_timeout=10) as engine:
            await self.until("all nodes register", lambda: self._registered() == case.nodes)
            for name in (ORDERS, TRANSFERS):
                await engine.create_topic(
                    name, partitions=PARTITIONS, replication_factor=case.replicas
                )
            if case.shrinks:
                for name, settings in SHRINKING.items():
                    await engine.create_topic(name, replication_factor=case.replicas, **settings)
                clients.start_shrinking()
                await asyncio.sleep(5)
            clients.start()
            await self.progress("before the loss", 0)
            if not (await self.command(acts=False)).is_empty:
                self.problems.append("a cluster that is well has something to recover")
            leaver = await self.move(engine) if case.moves else None
            taken = await self.lose(engine, leaver)
            before = set(clients.stored)
            await self.recover()
            if case.moves:  # the limit was only to make the moves last
                await engine.cluster.ask_controller(LimitMoves(0), engine.deadline(WAIT_MAX_S))
            first = clients.next_number()
            await self.progress("after the recovery", first)
            if twice := taken & await _new_ids(engine, "after"):
                self.problems.append(f"given twice: {sorted(twice)}")
            await self.aftermath(first)
            clients.stops = True
            await self.until("the writers end", lambda: not clients.busy)
            await self.check(engine, before, first)

    def _registered(self) -> int:
        return min(len(shard.table.nodes) for node in self.world.nodes for shard in node.running())

    async def until(self, what: str, is_true: Callable[[], object]) -> None:
        deadline = self.world.now + WAIT_MAX_S
        while not is_true():
            if self.world.now > deadline or self.clients.ended:
                raise TimeoutError(f"waited in vain until {what}")
            await asyncio.sleep(0.1)

    async def progress(self, when: str, first: int) -> None:
        """Wait until every program has handled a new number."""
        clients = self.clients
        await self.until(f"a commit {when}", lambda: max([0, *clients.committed]) > first)
        for name, seen in clients.seen.items():
            await self.until(f"the {name} reads {when}", lambda: max([0, *seen]) > first)  # noqa: B023

    # ---- the loss

    async def move(self, engine: StreamingEngine) -> SimulatedNode:
        """Move replicas off a node, which is returned. Its last step, the removal, never comes."""
        cluster, rng = engine.cluster, self.rng
        self.first = [m.node for m in cluster.metadata.topic(ORDERS).partitions[0].replicas]
        leaver = self.world.nodes[rng.choice(self.first) - 1]
        rate = rng.choice([0, MOVE_RATE_MIN]) if self.case.moves == "during" else 0
        request = ChangeNode(leaver.name, "decommission", False, rate=rate)
        await admin_moves.ask(cluster, request, cluster.deadline(WAIT_MAX_S))
        if self.case.moves == "during":
            await asyncio.sleep(rng.random())
        else:
            await self.until(
                "the old replicas are deleted",
                lambda: all(
                    each.integrity.damage == REPLICA_REMOVED for _, each in leaver.partitions()
                ),
            )
        return leaver

    async def lose(self, engine: StreamingEngine, leaver: SimulatedNode | None) -> set[str]:
        """Lose the majority of a partition. Returns ids that were handed out just before."""
        world, rng, case = self.world, self.rng, self.case
        holders = [m.node for m in engine.cluster.metadata.topic(ORDERS).partitions[0].replicas]
        doomed = holders
        if leaver is not None:  # first the nodes that have the partition before and after its move
            holders = [node.member.node for node in world.nodes]
            doomed = sorted(
                holders, key=lambda node: (node == leaver.number, node not in self.first)
            )
            doomed = doomed[: case.lost]
        self.lost = [world.nodes[node - 1] for node in rng.sample(doomed, case.lost)]
        self.survivors = [node for node in world.nodes if node not in self.lost]
        taken: set[str] = set()
        self.clients.pause_s /= 4
        if case.lag_s:
            behind = rng.choice([node for node in self.survivors if node.number in holders])
            cut = self.survivors if 2 * case.lost > case.nodes else [behind]
            pairs = [(a.number, b.number) for a in cut for b in world.nodes if b not in cut]
            world.network.cut([*pairs, *(pair[::-1] for pair in pairs)], break_after_us=1)
            stored = len(self.clients.stored)
            for _ in range(50):  # unless the others are no majority either
                if len(self.clients.stored) < stored + 2 * PARTITIONS:
                    await asyncio.sleep(0.1)
            await asyncio.sleep(case.lag_s)
            with suppress(AegisError):
                taken = await _new_ids(engine, "before")
        await asyncio.sleep(rng.random())
        for node in self.lost:
            node.lose_power()
        world.network.mend()
        self.clients.pause_s *= 4
        for node in self.survivors:
            if rng.random() < 0.3 and self._has_stored_metadata():
                node.lose_power()
                node.start()
        if case.fate == "replaced":
            for node in self.lost:
                node.wipe()
                node.start()
        await asyncio.sleep(4)
        return taken

    def _has_stored_metadata(self) -> bool:
        """Whether a survivor has it on disk. Otherwise it is in memory, and a restart loses it."""
        return not self.case.moves or any(
            each.log_id == METADATA_LOG and is_intact(each) and each.log.durable_index
            for node in self.survivors
            for _, each in node.partitions()
        )

    # ---- the recovery

    async def command(self, *, acts: bool = True) -> RecoveryPlan:
        addresses = addresses_of(self.world.bootstrap)
        cluster = ClusterClient(addresses, stale_ok=True)
        try:
            # Where no replica is left, nothing else knows how far readers had come.
            wishes = RecoveryOptions(allows_empty=True, skip=10_000 if self.case.moves else 0)
            steps = RecoveryRun(cluster, addresses, None, wishes)
            plan = await steps.plan(cluster.deadline(20))
            if acts and not plan.is_empty:
                self.plans.append(plan)
                await steps.carry_out(plan, cluster.deadline(20))
            return plan
        finally:
            await cluster.close()

    async def recover(self) -> None:
        """Run the command until it has nothing left to do; the first run dies, or a node does."""
        if self.case.kills:
            operator = self.world.start(self._attempt(), "operator")
            for _ in range(2_000):
                if not (self.plans and self._has_stored_metadata()):
                    await asyncio.sleep(0.01)
            victim = self.rng.choice(self.survivors)
            if self.rng.random() < 0.8:
                _crash_soon(victim, self.rng.randint(1, 32))
            await asyncio.sleep(self.rng.choice([0, 0.01, 0.1, 0.6, 1.5]))
            operator.kill()
            await asyncio.sleep(1.5)
            victim.disk.before = None
            victim.start()
            await asyncio.sleep(4)
            tables = [shard.table for node in self.survivors for shard in node.running()]
            decided = any(table.recoveries or table.index > LEAP_MIN for table in tables)
            if decided and not (await self.command(acts=False)).is_empty:
                self.problems.append("a recovery that was decided has not gone on by itself")
        for _ in range(2):
            if left := (await self.command()).left:
                self.problems.append(f"partitions are left without a leader: {left}")
        if not self.plans:
            self.problems.append("there was nothing to recover")

    async def _attempt(self) -> None:
        with suppress(AegisError):
            await self.command()

    async def aftermath(self, first: int) -> None:
        """Let the lost nodes come back together, and write through their addresses alone."""
        clients, world = self.clients, self.world
        if self.case.fate == "return":
            for node in self.lost:
                node.start()
            with suppress(AegisError):
                async with StreamingEngine.connect(
                    bootstrap_of(self.lost), request_timeout=3
                ) as engine:
                    for _ in range(5):
                        number = clients.next_number()
                        clients.stored[number] = await engine.publish(
                            ORDERS, number, key=KEYS[0][1]
                        )
        gives_up = any(plan.start and plan.start.given_up for plan in self.plans)
        if self.case.fate != "stay" and not gives_up:
            operations = Operations(world.nodes, LoadTopic(ORDERS))
            await self.until("all replicas are back", operations.is_whole)
        await self.progress("at the end", max(first, clients.next_number()))

    # ---- the verdict

    async def check(self, engine: StreamingEngine, before: set[int], first: int) -> None:
        clients, problems = self.clients, self.problems
        history = await engine.history(ORDERS, 100_000)
        kept = {order.payload: (order.partition, order.offset) for order in history}
        if len(kept) != len(history):
            problems.append("an order is stored twice")
        risks = {
            step.name.partition: step.end_offset
            for plan in reversed(self.plans)
            for step in plan.steps
            if step.name.topic == ORDERS and step.choice.may_lose
        }
        for number, (_, partition, offset, _) in clients.stored.items():
            was_said = number in before and offset >= risks.get(partition, offset + 1)
            if kept.get(number) != (partition, offset) and not was_said:
                problems.append(f"order {number} at {partition}/{offset} is lost unannounced")
                break
        emptied = {step.name.topic for plan in self.plans for step in plan.steps if step.is_empty}
        if clients.lost_queues and SUBSCRIPTIONS_TOPIC not in emptied:
            problems.append("the queue is lost unannounced")
        later = {number for number in clients.stored if number > first}
        for name, seen in clients.seen.items():
            await self.until(f"the {name} has all later orders", partial(later.issubset, seen))
        transfers = [each.payload for each in await engine.history(TRANSFERS, 100_000)]
        for number in clients.committed:
            if number > first and transfers.count(number) != PARTITIONS:
                problems.append(f"transfer {number} is not read as a whole")
                break
        for name, number in clients.last.items():
            (newest,) = await engine.history(name, 1)
            if newest.payload[0] < number or number < first:
                problems.append(f"{name} lacks its newest value")
        await self.until("the members of each log agree", self._all_agree)

    def _all_agree(self) -> bool:
        operations = Operations(self.world.nodes, LoadTopic(ORDERS))
        for log_id in operations.log_ids:
            members = operations.members(log_id)
            if len({(each.applied, each.log.last_chain) for each in members}) != 1:
                return False
            nodes = [self.world.nodes[each.replica.me.node - 1] for each in members]
            self.problems += check_states(nodes, log_id)
        return True


async def _new_ids(engine: StreamingEngine, topic: str) -> set[str]:
    """Take an id of a log, and one of a producer."""
    await engine.create_topic(topic, replication_factor=1, timeout=3)
    log_id = engine.cluster.metadata.topic(topic).partitions[0].log_id
    return {f"log {log_id}", f"producer {await engine.cluster.new_producer_id(engine.deadline(3))}"}


def _crash_soon(node: SimulatedNode, operations: int) -> None:
    at = node.disk.operations + operations

    def before(_operation: str, _path: str) -> None:
        if node.disk.operations >= at:
            node.disk.before = None
            raise SimulatedCrash

    node.disk.before = before
