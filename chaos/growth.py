"""A simulated cluster whose nodes come, move and go, under load and faults.

The idea: three nodes become five, some get new addresses, with their data or without, and then the
first three leave. The operator's commands are killed at random moments and repeated, and the
adversary works all the time. It pauses only for the checks between the steps: any two of five nodes
may fail, and nodes find each other after a restart. All clients know only the first addresses.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.client.connection.coordinators import internal_topic
from aegis_cluster.config import StreamingConfig
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.errors import AegisError
from aegis_cluster.ids import GROUPS_TOPIC, METADATA_LOG, SCHEMAS_TOPIC
from aegis_cluster.testing.plan import Plan
from aegis_cluster.testing.simulation import Simulation
from aegis_cluster.testing.simulator.node import bootstrap_of
from aegis_cluster.testing.simulator.scheduler import MS, SECOND
from aegis_cluster.wire.messages.moves import ChangeNode
from chaos import new_nodes

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from aegis_cluster.ids import LogId
    from aegis_cluster.testing.report import Report
    from aegis_cluster.testing.simulator.node import SimulatedNode

    Work = Callable[[StreamingEngine], Awaitable[Any]]

STEP_US: Final = 60 * SECOND
"""The time limit of one step, under faults."""
LINGER_US: Final = 11 * SECOND
FAULTS: Final = {"kill": 3, "power": 2, "cut_node": 1, "cut_leader": 1, "reset": 1, "kill_shard": 1}
STEPS: Final = ("grow", "lose_two", "move", "replace", "shrink", "restart")


class Stuck(Exception):
    """A step has not ended in time."""


class GrowingSimulation(Simulation):
    """steps: those of `STEPS` that are taken."""

    def __init__(self, seed: int, steps: tuple[str, ...] = STEPS, initial_members: int = 3) -> None:
        self._choices = rng = random.Random(f"growth {seed}")
        plan = Plan(
            nodes=initial_members,
            shards=rng.choice((1, 1, 2)),
            partitions=2,
            producers=1,
            write_every_us=400 * MS,
            faults=dict(FAULTS),
            fault_every_us=rng.choice((800, 2_000)) * MS,
        )
        super().__init__(seed, plan)
        self._steps = steps
        self._first = bootstrap_of(self.nodes)
        self._hosts = 1
        self._has_shrunk = False

    @property
    def _staying(self) -> list[SimulatedNode]:
        return [node for node in self.nodes if not node.held_down]

    def _run(self) -> None:
        self.bootstrap()
        try:
            self._command("own topics are not created", self._create_own_topics)
            self._idle = self.programs.new("idle client").start(self._sleep_through())
            self.begin_load()
            self.adversary.begin()
            for step in self._steps:
                self.adversary.acts.append(f"{self.scheduler.now_us} step {step}")
                getattr(self, f"_{step}")()
        except Stuck as stuck:
            self._stuck(str(stuck))
        else:
            self.heal()

    # ---- means

    def _until(self, what: str, done: Callable[[], bool]) -> None:
        if not self._wait(self.scheduler.now_us + STEP_US, done):
            raise Stuck(what)

    def _command(self, what: str, work: Work, *, may_die: bool = False) -> None:
        """Run a command until it succeeds. It knows one node. may_die: it is killed at first."""
        deadline_us = self.scheduler.now_us + STEP_US

        async def run() -> bool:
            address = bootstrap_of(
                [self._choices.choice([n for n in self._staying if n.up] or self.nodes)]
            )
            with contextlib.suppress(AegisError):
                config = StreamingConfig()
                async with StreamingEngine.connect(
                    address, config=config, request_timeout=3
                ) as engine:
                    await work(engine)
                    return True
            return False

        while self.scheduler.now_us < deadline_us and not self._is_broken():
            program = self.programs.new("operator")
            task = program.start(run())
            if may_die and self._choices.random() < 0.6:
                self.scheduler.run(self.scheduler.now_us + self._choices.randrange(12 * MS))
                program.kill()
            elif self._wait(deadline_us, task.done) and task.result():
                return
        raise Stuck(what)

    async def _create_own_topics(self, engine: StreamingEngine) -> None:
        await internal_topic(engine.cluster, engine.deadline(None), GROUPS_TOPIC)
        await engine.create_topic(SCHEMAS_TOPIC, cleanup="compact", exist_ok=True)

    async def _sleep_through(self) -> None:
        """Connect to the first nodes, and ask for nothing until they are gone."""
        async with StreamingEngine.connect(self._first, config=StreamingConfig()) as engine:
            while not self._has_shrunk:  # noqa: ASYNC110 - another process changes it
                await asyncio.sleep(1)
            while True:
                with contextlib.suppress(AegisError):
                    await engine.list_topics()
                    return

    def _own_logs(self) -> list[LogId]:
        controller = self.operations.controller()
        topics = controller.table.topics if controller else {}
        internal = [topics[name] for name in (GROUPS_TOPIC, SCHEMAS_TOPIC) if name in topics]
        return [METADATA_LOG, *(p.log_id for topic in internal for p in topic.partitions)]

    def _is_settled(self) -> bool:
        controller = self.operations.controller()
        if controller is None or controller.table.is_moving or controller.table.states:
            return False
        registered = {info.member for info in controller.table.nodes.values()}
        size = 5 if len(self._staying) >= 5 else 3
        return (
            registered == {node.member for node in self._staying}
            and all(self.operations.survives_loss_of(node) for node in self._staying)
            and all(len(self.operations.members(log_id)) == size for log_id in self._own_logs())
        )

    def _other_address(self, node: SimulatedNode) -> None:
        self._hosts += 1
        other = self._choices.choice([other for other in self._staying if other is not node])
        node.move_to(f"127.0.0.{self._hosts}", [other.address])

    def _wait_for_clients(self, leaving: SimulatedNode) -> None:
        """Keep the last of the first addresses until idle clients have asked for the nodes."""
        if [node for node in self._staying if bootstrap_of([node]) in self._first] == [leaving]:
            self.scheduler.run(self.scheduler.now_us + LINGER_US)

    # ---- steps

    def _add(self) -> None:
        join = self._choices.choice(self._staying).address
        node = new_nodes.next_node(self.nodes[-1], self.seed, join, on_turn=self.watch.check_turn)
        node.run_job = self.interruptions.run

        async def admit(engine: StreamingEngine) -> None:
            await new_nodes.admit(node, engine.cluster, engine.deadline(None))

        self._command(f"{node.name} is not admitted", admit, may_die=True)
        new_nodes.start(self, node)

    def _grow(self) -> None:
        while len(self.nodes) < 5:
            self._add()
        self._until("the own logs do not get five members", self._is_settled)

    def _lose_two(self) -> None:
        self._until("the cluster does not settle", self._is_settled)
        self.adversary.heal()
        lost = self._choices.sample(self._staying, 2)
        for node in lost:
            node.held_down = True
            node.lose_power("it is one of two that are lost")
        logs = self._own_logs
        self._until(
            f"own logs have no leader without {lost[0].name} and {lost[1].name}",
            lambda: all(self.operations.leader(log_id) for log_id in logs()),
        )

        async def create(engine: StreamingEngine) -> None:
            await engine.create_topic("without-two", exist_ok=True)

        self._command("no topic is created without two nodes", create)
        for node in lost:
            node.held_down = False
            node.start()
        self.adversary.begin()

    def _move(self) -> None:
        """One node misses the news, because it is down or moves too."""
        moved, other = self._choices.sample(self._staying, 2)
        other.held_down = True
        other.kill("it is down while another moves")
        self._other_address(moved)
        self.scheduler.run(self.scheduler.now_us + self._choices.randrange(2 * SECOND))
        other.held_down = False
        if self._choices.random() < 0.5:
            self._other_address(other)
        other.start()
        self._until("moved nodes are not reached", self._are_linked)

    def _are_linked(self) -> bool:
        nodes = self._staying
        return all(
            {key.node for key in shard.links.connected_peers()} | {node.number}
            >= {n.number for n in nodes}
            for node in nodes
            for shard in node.running()
        ) and all(node.up for node in nodes)

    def _replace(self) -> None:
        """An empty directory at a new address, formatted without the cluster's help."""
        self._until("the cluster does not settle", self._is_settled)
        node = self._choices.choice(self._staying)
        self._wait_for_clients(node)
        node.wipe()
        self._other_address(node)
        self._until("a replaced node does not get its replicas", self._is_settled)

    def _shrink(self) -> None:
        for node in self.nodes[:2]:
            self._decommission(node)
        self._add()
        self._decommission(self.nodes[2])
        self._has_shrunk = True
        self._until("an idle client does not find the new nodes", self._idle.done)
        self._idle.result()
        self._until("the own logs do not get three members", self._is_settled)

    def _decommission(self, node: SimulatedNode) -> None:
        async def ask(engine: StreamingEngine) -> None:
            cluster = engine.cluster
            if node.number in cluster.metadata.nodes:
                request = ChangeNode(node.name, "decommission")
                await cluster.ask_controller(request, engine.deadline(None))

        def is_removed() -> bool:
            controller = self.operations.controller()
            return controller is not None and node.number in controller.table.removed

        self._command(f"{node.name} is not told to leave", ask, may_die=True)
        self._until(f"{node.name} does not leave", is_removed)
        self._wait_for_clients(node)
        node.held_down = True
        node.kill("it has left")

    def _restart(self) -> None:
        self._until("the nodes are not linked", self._are_linked)
        self.scheduler.run(self.scheduler.now_us + SECOND)
        for node in self._staying:
            node.kill("all restart")
        self._until("restarted nodes do not find each other", self._are_linked)


def run_seed(seed: int, steps: tuple[str, ...] = STEPS, initial_members: int = 3) -> Report:
    """Run one seed to its end."""
    return GrowingSimulation(seed, steps, initial_members).run()
