"""Simulated clusters whose nodes run two releases, and change between them while faults happen.

The idea: a node's processes consist of the modules of its release (`release_loader`), on the same
simulated disk, network and clock. The cluster starts with the older program, finalized at its
release. Nodes are restarted with either program at random moments, and an
operator sometimes tries to finalize the cluster, mostly too early. It ends in one of three ways:
all nodes run today's program and it is finalized, all go back, or they stay mixed. It must keep all
its promises in each case, and replicas of both releases must have built the same state.

The rule it protects: its random decisions come from generators of their own, so that the plans of
all other runs do not change.
"""

from __future__ import annotations

import importlib
import random
from dataclasses import fields, replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import versions
from aegis_cluster.broker.shard import Shard
from aegis_cluster.cluster import controller as decisions
from aegis_cluster.cluster.controller import assign_replicas
from aegis_cluster.cluster.metadata_table import MetadataTable
from aegis_cluster.testing.knobs import knobs, patched
from aegis_cluster.testing.simulation import Simulation
from aegis_cluster.testing.simulator import operations
from aegis_cluster.testing.simulator.node import SimulatedNode
from aegis_cluster.testing.simulator.process import SimulatedProcess
from aegis_cluster.testing.simulator.scheduler import MS, SECOND
from chaos.rolling.programs import PREVIOUS, NotThere, released
from chaos.rolling.release_loader import load

if TYPE_CHECKING:
    from contextlib import AbstractContextManager
    from types import ModuleType

    from aegis_cluster.errors import AegisError
    from aegis_cluster.testing.plan import Plan
    from aegis_cluster.testing.report import Report

OLD: Final = PREVIOUS
ENDS: Final = ("finalized", "finalized", "taken back", "mixed")
TOO_NEW: Final = f"A metadata command has version {versions.NEWEST};"
ROLL_US: Final = 400 * MS
"""The mean time between two restarts with a chosen program."""
FINALIZE_US: Final = 100 * MS
EARLY_SHARE: Final = 0.3


@cache
def older_is_there() -> bool:
    """Whether the project's history has the older release."""
    try:
        released(OLD)
    except NotThere:
        return False
    return True


def module(release: str, name: str) -> Any:
    """A module of the program that a node runs."""
    if release == OLD:
        return load(OLD, name)
    return importlib.import_module(f"aegis_cluster.{name}")


class RolledProcess(SimulatedProcess):
    """A process whose shard has the release of its node."""

    node: RolledNode

    def _open_shard(self) -> None:
        node, release = self.node, self.node.release
        self._store = module(release, "storage.store").ShardStore(
            node.disk, node.directory, self.number, clock_ms=lambda: node.now_ms, limits=node.limits
        )
        context = node.context(self.number, self.boot)
        kind = module(release, "broker.context").ShardContext
        shared = {field.name for field in fields(kind)} & {field.name for field in fields(context)}
        self.shard = module(release, "broker.shard").Shard(
            context=kind(**{name: getattr(context, name) for name in shared}),
            store=self._store,
            transport=self,
            rng=self._rng,
            clock=node.clock(),
            now_ms=node.now_ms,
            note_release=node.note_release,
        )

    def compact_later(self, job: Any, done: Any) -> None:
        compact = module(self.node.release, "broker.maintenance.compaction").compact_here
        store = self._running.store
        self.run_in_thread(lambda: compact(store, job), done)


class RolledNode(SimulatedNode):
    """A node that can be restarted with another release."""

    release = OLD
    process_kind = RolledProcess
    is_counted_on = False
    """A controller has seen it with today's program, and has proposed to finalize."""

    def roll(self, release: str) -> None:
        """Restart with another program, unless the directory does not allow it."""
        if release != self.release and (release != OLD or self.finalized < versions.NEWEST):
            self.kill(f"it gets the program of {release}")
            self.release = release

    def has_cause_for(self, damage: str) -> bool:
        """One that goes back before it has noted the decision asks for the newer program."""
        is_too_late = self.is_counted_on and self.release == OLD and TOO_NEW in damage
        return is_too_late or super().has_cause_for(damage)


class RolledSimulation(Simulation):
    """A simulation of a cluster with two releases. It has no clients of gateways, since these
    would be today's also beside an older shard."""

    node_kind = RolledNode
    nodes: list[RolledNode]  # type: ignore[assignment]

    def __init__(self, seed: int, plan: Plan | None = None) -> None:
        self._rolls = random.Random(f"releases {seed}")
        super().__init__(seed, plan)
        self.end = self._rolls.choice(ENDS)
        self._is_rolling = False

    def _make_nodes(self) -> list[SimulatedNode]:
        self.plan.finalized = versions.PREVIOUS
        return super()._make_nodes()

    def run(self) -> Report:
        """Run the simulation, with the plan's settings for the older program, too."""
        deciding = partial(self._decide, decisions.finalize)
        with _old_knobs(self.plan), patched([(decisions, "finalize", deciding)]):
            report = super().run()
        report.acts.insert(0, f"releases: {self.end}")
        return report

    def _decide(self, decide: Any, table: MetadataTable, running: Any, *more: Any) -> Any:
        command = decide(table, running, *more)
        if command is not None and command.release == versions.NEWEST:
            for node in self.nodes:
                seen = {program and program.newest for program in running.get(node.number, ())}
                node.is_counted_on |= seen == {versions.NEWEST}
        return command

    def begin_load(self) -> None:
        super().begin_load()
        self._is_rolling = True
        self.scheduler.after(ROLL_US, self._roll)

    def _roll(self) -> None:
        if self._is_rolling:
            node = self._rolls.choice(self.nodes)
            node.roll(self._rolls.choice((OLD, versions.PROGRAM)))
            if self._rolls.random() < EARLY_SHARE:
                self._ask_to_finalize()
            self.scheduler.after(int(self._rolls.expovariate(1 / ROLL_US)) + MS, self._roll)

    def heal(self) -> None:
        """Give each node its final program, then end all faults, and finalize the cluster if it
        should be."""
        self._is_rolling = False
        if self._is_decided:  # the nodes cannot go back
            self.end = "finalized"
        ends = {"finalized": (versions.PROGRAM,), "taken back": (OLD,)}
        for node in self.nodes:
            node.roll(self._rolls.choice(ends.get(self.end, (OLD, versions.PROGRAM))))
        if self.end == "finalized":
            self.scheduler.after(FINALIZE_US, self._finalize)
        super().heal()
        if self.end == "finalized" and not self._wait(
            self.scheduler.now_us + 20 * SECOND,
            lambda: all(node.finalized == versions.NEWEST for node in self.nodes),
        ):
            self._stuck("the cluster is not finalized")

    @property
    def _is_decided(self) -> bool:
        """Whether the cluster is finalized, or the command for it may be in its log."""
        shards = [shard for node in self.nodes for shard in node.running()]
        known = [shard.table.release for shard in shards] + [
            each_node.finalized for each_node in self.nodes
        ]
        return versions.NEWEST in known or any(node.is_counted_on for node in self.nodes)

    def _ask_to_finalize(self) -> None:
        """Ask to finalize, if the controller runs today's program; the older one does not know this
        release."""
        controller = self.operations.controller()
        if isinstance(controller, Shard):
            controller.finalizing.finalize(_ignore)

    def _finalize(self) -> None:
        """Ask to finalize until all nodes report it."""
        self._ask_to_finalize()
        if any(node.finalized != versions.NEWEST for node in self.nodes):
            self.scheduler.after(FINALIZE_US, self._finalize)


def _ignore(_result: AegisError | object, _index: int) -> None:
    """Ignore the result, since the request is repeated."""


def _assign_replicas(table: Any, **wanted: Any) -> Any:
    """Create the command for a move with the program that the controller runs."""
    if isinstance(table, MetadataTable):
        return assign_replicas(table, **wanted)
    return module(OLD, "cluster.controller").assign_replicas(table, **wanted)


def _old_knobs(plan: Plan) -> AbstractContextManager[None]:
    """Replace the same constants in the older program."""
    wanted: list[tuple[ModuleType, str, Any]] = [(operations, "assign_replicas", _assign_replicas)]
    for place, name, value in knobs(plan):
        old = module(OLD, place.__name__.removeprefix("aegis_cluster."))
        wanted.append((old, name, _old_config(plan) if name == "new_config" else value))
    return patched(wanted)


def _old_config(plan: Plan) -> Any:
    """What makes the settings of Raft, in the class that the older program has for them."""
    kind = module(OLD, "raft.config").RaftConfig
    config = kind(**{field.name: getattr(plan.raft, field.name) for field in fields(kind)})
    return lambda **chosen: replace(config, **chosen)
