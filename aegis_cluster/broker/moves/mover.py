"""Drives replica moves, decommissions and rebalances, while this shard is the controller.

The idea: each round collects the shards' reports, and appends what follows (`cluster.moves`): moves
end, planned ones begin, an empty node is removed, a rebalance begins or ends. The plan is only a
cache of this controller. Its successor makes a new one from the same metadata table.

The rule it protects: a node is removed only after a round of reports that began when it was already
empty, and in which every node that answers knew that. A leader with older metadata could add it
again.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.cluster import moves, planner
from aegis_cluster.cluster.metadata import NodeState, RemoveNode, SetNodeState
from aegis_cluster.ids import METADATA_LOG, LogId, LogIndex, NodeId

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.controller import Controller
    from aegis_cluster.broker.moves.shard_reports import ReportCollector, ShardReports
    from aegis_cluster.cluster.metadata import Command
    from aegis_cluster.cluster.metadata_table import MetadataTable

EVERY_MS: Final = 250
PLAN_AGAIN_MS: Final = 2_000
"""The least time between two plans for the same intent. It is longer with many partitions."""
PLANS_MAX: Final = 3
"""A rebalance ends after so many plans, even if sizes keep changing."""
STALLED_MS: Final = 30_000

log = logging.getLogger(__name__)


class Mover:
    """Drives moves, decommissions and rebalances."""

    def __init__(
        self, env: Environment, controller: Controller, collector: ReportCollector
    ) -> None:
        self._env = env
        self._controller = controller
        self._collector = collector
        self._is_busy = False
        self._intent: object = None
        """The operator's intent that the plan was made for."""
        self._forget()
        env.registry.register(jobs=[(EVERY_MS, self.tick)])

    def _forget(self) -> None:
        self.plan = planner.MovePlan([], {}, set())
        """The plan, with the steps that have not begun."""
        self._plans = 0
        self._plan_at_ms = 0
        self._is_stale = True
        """Whether no step of the plan can begin, so that another plan may do better."""
        self._empty_since: dict[NodeId, LogIndex] = {}
        self._progress: dict[LogId, tuple[int, int]] = {}
        """For each running move the bytes that it lacks, and since when."""

    @property
    def is_controller(self) -> bool:
        partition = self._env.partitions.get(METADATA_LOG)
        return partition is not None and partition.is_ready_leader

    def tick(self) -> None:
        table = self._env.metadata
        joins = NodeState.JOINING in table.states.values()
        intent = self._intent_of(table) if table.is_moving or joins else None
        if self._is_busy:
            return
        if intent != self._intent:
            self._intent = intent
            self._forget()
        if intent is None:
            return
        self._empty_since = {
            node: self._empty_since.get(node, table.index) for node in moves.emptied(table)
        }
        self._is_busy = True
        if self._needs_plan(table):
            self._collector.ask(None, self._make_plan)
        else:
            self._collector.ask(sorted(table.moves), self._act)

    def _intent_of(self, table: MetadataTable) -> object:
        if not self.is_controller:
            return None
        term = self._env.partitions[METADATA_LOG].replica.term
        return term, dict(table.states), table.is_rebalancing

    # ---- plans

    def _needs_plan(self, table: MetadataTable) -> bool:
        if not self._is_stale or self._env.now_ms < self._plan_at_ms:
            return False
        if any(table.state_of(member.node) is NodeState.LEAVING for member in table.replica_counts):
            return True
        return table.is_rebalancing and not (table.moves and self._plans)

    def _make_plan(self, reports: ShardReports) -> None:
        env = self._env
        table = self._env.metadata
        if not reports.is_sure:  # some shard has neither answered nor been found down
            self._act(reports)
            return
        copied = table.copy()
        usage = reports.usage

        def planned(plan: planner.MovePlan) -> None:
            self.plan = plan
            self._is_stale = False
            self._plans += 1
            self._plan_at_ms = env.now_ms + PLAN_AGAIN_MS + len(usage.sizes) // 2
            is_even = not plan.steps or self._plans > PLANS_MAX
            if is_even and copied.is_rebalancing and not copied.moves:
                self.plan = plan._replace(steps=[])
                self._submit(partial(moves.set_rebalancing, is_on=False))
            self._act(reports)

        # In a thread, because tens of thousands of partitions would delay heartbeats.
        env.transport.run_in_thread(lambda: planner.plan(copied, usage), planned)

    # ---- one round

    def _act(self, reports: ShardReports) -> None:
        self._is_busy = False
        table = self._env.metadata
        self._note_progress(reports)
        self._submit(partial(self._advance, reports))
        for node in reports.empty:
            if reports.is_sure and not self.waits_of(node, reports):
                self._submit(partial(moves.remove_node, node=node))
        for node, state in sorted(table.states.items()):
            if (
                state is NodeState.JOINING
                and node in reports.free_bytes
                and table.nodes[node].boot_id
            ):
                self._submit(partial(_activate_new_node, node))

    def _submit(self, decide: Any) -> None:
        """Append a command, unless an operator or an election has come between."""

        def decide_for_intent(table: MetadataTable) -> Command | list[Command] | None:
            return decide(table) if self._intent_of(table) == self._intent else None

        self._controller.submit(decide_for_intent, self._log_result)

    def _log_result(self, result: object, _index: LogIndex) -> None:
        if isinstance(result, RemoveNode):
            log.info("%s is decommissioned.", moves.name_of(self._env.metadata, result.node))

    def _advance(self, reports: ShardReports, table: MetadataTable) -> Command | None:
        settled = {log_id: led.voters for log_id, led in reports.led.items()}
        command = moves.advance(table, settled, self.plan.steps, reports.free_bytes)
        begun = {placement.log_id for placement in command.begun} if command else set()
        steps = [step for step in self.plan.steps if step.log_id not in begun]
        self.plan = self.plan._replace(steps=steps)
        # Steps may wait for running moves. If those are stuck, another node may do.
        is_stuck = any(led.stuck for led in reports.led.values())
        self._is_stale = not steps or not (begun or (table.moves and not is_stuck))
        return command

    def waits_of(self, node: NodeId, reports: ShardReports) -> list[str]:
        """Return what keeps a node from being removed or drained, apart from moves."""
        table = self._env.metadata
        since = self._empty_since.get(node, 0)
        return reports.ties.get(node, []) + [
            f"{moves.name_of(table, other)} has not heard yet that it is empty"
            for other, index in sorted(reports.indexes.items())
            if index < since and other != node
        ]

    def _note_progress(self, reports: ShardReports) -> None:
        now_ms = self._env.now_ms
        before = self._progress
        self._progress = {}
        for log_id in self._env.metadata.moves.keys() & reports.led.keys():
            left = reports.led[log_id].left
            known = before.get(log_id)
            self._progress[log_id] = known if known and known[0] == left else (left, now_ms)

    def is_stalled(self, log_id: LogId) -> bool:
        """Whether a running move has not got on for `STALLED_MS`."""
        known = self._progress.get(log_id)
        return known is not None and self._env.now_ms - known[1] >= STALLED_MS


def _activate_new_node(node: NodeId, table: MetadataTable) -> list[Command]:
    """Begin the rebalance that is due for a new node, and note that in the same step. An empty
    plan could end the rebalance between two steps, again and again."""
    commands = moves.set_rebalancing(table, is_on=True), SetNodeState(node, NodeState.ACTIVE)
    return [command for command in commands if command is not None]
