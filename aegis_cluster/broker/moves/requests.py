"""Handles an operator's requests about nodes, balance and moves. Only the controller answers."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.metadata.controller import as_commands
from aegis_cluster.broker.metadata.initial_members import unregistered_members
from aegis_cluster.broker.metadata.requests import reply_with_log_index
from aegis_cluster.broker.moves.mover import STALLED_MS
from aegis_cluster.broker.moves.shard_reports import ShardReports
from aegis_cluster.cluster import moves, planner
from aegis_cluster.cluster.metadata import NodeState
from aegis_cluster.errors import AegisError, NotLeader, NotReady, Refused
from aegis_cluster.ids import METADATA_LOG, LogId, LogIndex
from aegis_cluster.limits import MOVE_RATE_DEFAULT
from aegis_cluster.wire.descriptions import node_from_fields
from aegis_cluster.wire.messages.moves import (
    ROWS_MAX,
    AskMoves,
    ChangeNode,
    LimitMoves,
    MoveRow,
    Moves,
    NodeRow,
    PlannedMoves,
    Reassign,
    Reassigned,
    Rebalance,
)
from aegis_cluster.wire.protocol import NUMBER_MAX

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.controller import Controller, Decide
    from aegis_cluster.broker.moves.mover import Mover
    from aegis_cluster.broker.moves.shard_reports import ReportCollector
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.cluster.metadata import Command
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.ids import Member, NodeId
    from aegis_cluster.wire.descriptions import NodeInfo

_NO_PLAN: Final = planner.MovePlan([], {}, set())


class MoveRequests:
    """Checks a request against the plan that it leads to, and stores its intent."""

    def __init__(
        self,
        env: Environment,
        controller: Controller,
        collector: ReportCollector,
        mover: Mover,
    ) -> None:
        self._env = env
        self._controller = controller
        self._collector = collector
        self._mover = mover
        env.registry.register(
            handlers={
                ChangeNode: self._change_node,
                Rebalance: self._rebalance,
                AskMoves: self._ask_moves,
                Reassign: self._reassign,
                LimitMoves: self._limit,
            }
        )

    def _table(self) -> MetadataTable:
        """Return the metadata. Raises `NotLeader` unless this is the controller."""
        env = self._env
        if not self._mover.is_controller:
            key = env.controller
            leader = None if key is None or key == env.own_peer_key else key.node
            raise NotLeader("This shard is not the controller.", leader=leader)
        return env.metadata

    # ---- intents

    def _change_node(self, exchange: Exchange, request: ChangeNode) -> None:
        table = self._table()
        initial_member = moves.named(unregistered_members(self._env), request.name)
        is_taken = moves.named(table.nodes.values(), request.name) is not None
        if initial_member is not None and not is_taken and request.act == "decommission":
            self._decommission_unstarted(exchange, request, initial_member)
            return
        decide = partial(moves.change_node, name=request.name, act=request.act, force=request.force)
        is_new = decide(table) is not None
        node = moves.node_named(table, request.name).node
        decides: list[Decide] = [decide]
        notes = []
        if request.act == "decommission" and node in table.nodes:
            self._plan(exchange, request, decide, leaving=node if is_new else None)
            return
        if request.act == "recommission":
            decides.append(partial(moves.take_back, away_from=node))
        elif request.act == "drain" and (alone := moves.led_only_by(table, node)):
            notes.append(f"No other node may lead {moves.listed(alone)}: they stop if it stops.")
        self._store(exchange, [] if request.dry_run else decides, _planned(table, _NO_PLAN, notes))

    def _decommission_unstarted(
        self, exchange: Exchange, request: ChangeNode, initial_member: NodeInfo
    ) -> None:
        """Register an initial member that has never started, and let it leave. It holds no
        partition."""
        decides: list[Decide] = [
            partial(moves.register_unstarted, initial_member=initial_member),
            partial(moves.change_node, name=str(initial_member.node), act=request.act),
        ]
        planned = _planned(self._table(), _NO_PLAN, [f"{initial_member.name} has never started."])
        self._store(exchange, [] if request.dry_run else decides, planned)

    def _rebalance(self, exchange: Exchange, request: Rebalance) -> None:
        table = self._table()
        decide = partial(moves.set_rebalancing, is_on=not request.cancel)
        if request.cancel:
            decides: list[Decide] = [] if request.dry_run else [decide, moves.take_back]
            self._store(exchange, decides, _planned(table, _NO_PLAN, []))
        else:
            self._plan(exchange, request, decide, leaving=None)

    def _plan(
        self,
        exchange: Exchange,
        request: ChangeNode | Rebalance,
        decide: Decide,
        *,
        leaving: NodeId | None,
    ) -> None:
        """Plan the moves for the metadata as it will be after `decide`.

        leaving: refuse if this node cannot be emptied.
        """
        fields = request.newcomer if isinstance(request, Rebalance) and request.dry_run else None
        newcomer = None if fields is None else node_from_fields(fields)

        def collected(reports: ShardReports) -> None:
            if not reports.is_sure:
                raise NotReady("The controller waits for the answers of all nodes.")
            table = self._table().copy()
            usage = reports.usage
            if newcomer is not None:
                table.nodes[newcomer.node] = newcomer
                usage = usage._replace(free_bytes={**usage.free_bytes, newcomer.node: NUMBER_MAX})
            for command in as_commands(decide(table)):
                table.apply(LogIndex(table.index + 1), command)
            done = _refusing(exchange, partial(planned, table, reports))
            self._env.transport.run_in_thread(lambda: planner.plan(table, usage), done)

        def planned(table: MetadataTable, reports: ShardReports, plan: planner.MovePlan) -> None:
            if leaving is not None and leaving in table.nodes:
                moves.check_can_leave(table, leaving, plan, reports.free_bytes)
            answering = reports.free_bytes.keys()
            notes = [
                f"{info.name} {'is drained' if info.node in answering else 'does not answer'},"
                " and is left as it is."
                for info in (table.hosting_nodes() if table.is_rebalancing else ())
                if info != newcomer
                and (info.node not in answering or not table.may_lead(info.node))
            ]
            decides: list[Decide] = [decide]
            if request.rate:
                decides.append(lambda t: moves.set_rate(t, request.rate) if t.is_moving else None)
            self._store(exchange, [] if request.dry_run else decides, _planned(table, plan, notes))

        self._collector.ask(None, _refusing(exchange, collected))

    def _store(self, exchange: Exchange, decides: Sequence[Decide], reply: PlannedMoves) -> None:
        """Commit one decision after the other. If that is cut short, the request is repeated."""
        if not decides:
            exchange.reply(reply)
            return

        def answer(result: Command | AegisError | None, index: LogIndex) -> None:
            if isinstance(result, AegisError):
                exchange.refuse(result)
            else:
                reply.index = index
                self._store(exchange, decides[1:], reply)

        self._controller.submit(decides[0], answer)

    def _reassign(self, exchange: Exchange, request: Reassign) -> None:
        self._table()
        results: list[list[str]] = []

        def decide(table: MetadataTable) -> Command | None:
            command, results[:] = moves.reassign(
                table, request.assignments, may_resize=request.may_resize
            )
            return command

        def answer(result: Command | AegisError | None, index: LogIndex) -> None:
            if isinstance(result, AegisError):
                exchange.refuse(result)
            else:
                exchange.reply(Reassigned(index=index, results=results))

        self._controller.submit(decide, answer)

    def _limit(self, exchange: Exchange, request: LimitMoves) -> None:
        self._table()
        self._controller.submit(
            partial(moves.set_rate, rate=request.rate), reply_with_log_index(exchange)
        )

    # ---- progress

    def _ask_moves(self, exchange: Exchange, request: AskMoves) -> None:
        def collected(reports: ShardReports) -> None:
            # A deposed controller would say that nothing moves.
            self._env.leader(METADATA_LOG).after_read_index(
                lambda: exchange.reply(self._moves(reports)), exchange.refuse
            )

        logs = sorted(self._table().moves)
        if request.is_brief:
            collected(ShardReports())
        else:
            self._collector.ask(logs, _refusing(exchange, collected))

    def _moves(self, reports: ShardReports) -> Moves:
        table = self._env.metadata
        plan = self._mover.plan
        rows = [self._running(reports, *move) for move in sorted(table.moves.items())]
        rows += _blocked(table, plan)
        nodes = [
            NodeRow(
                node,
                info.name,
                info.rack,
                "removed" if node in table.removed else table.state_of(node).value,
                node in reports.free_bytes,
                sum(count for member, count in table.replica_counts.items() if member.node == node),
                self._waits(node, reports),
            )
            for node, info in sorted((table.nodes | table.removed).items())
        ]
        waiting = sum(step.size * len(step.receivers) for step in plan.steps)
        rate = table.move_rate or MOVE_RATE_DEFAULT
        return Moves(
            nodes=nodes,
            moves=rows[:ROWS_MAX],
            waiting=len(plan.steps),
            waiting_bytes=waiting,
            is_rebalancing=table.is_rebalancing,
            rate=rate,
        )

    def _running(self, reports: ShardReports, log_id: LogId, origin: tuple[Member, ...]) -> MoveRow:
        table = self._env.metadata
        led = reports.led.get(log_id)  # the report of the partition's leader
        row = _row(table, log_id, origin, moves.replicas_of(table, log_id))
        if led is None:
            row.stuck = "it has no leader that answers"
            return row
        row.size = led.size
        row.left = led.left
        row.stuck = led.stuck
        if not led.stuck and self._mover.is_stalled(log_id):
            row.stuck = (
                f"no progress for {STALLED_MS // 1_000} s: the limit is very low for its batches,"
                " or `aegis cluster status` says why"
            )
        return row

    def _waits(self, node: NodeId, reports: ShardReports) -> list[str]:
        """Return what delays a node's joining, draining or removal, apart from moves."""
        table = self._env.metadata
        state = table.state_of(node)
        if state is NodeState.LEAVING and not moves.is_empty(table, node):
            return []
        if state is NodeState.DRAINING and node not in reports.free_bytes and not reports.is_sure:
            return ["it has not answered yet"]
        if state is NodeState.JOINING and node not in reports.free_bytes:
            return ["it does not answer; start it"]
        return self._mover.waits_of(node, reports)


def _refusing(exchange: Exchange, then: Callable[[Any], None]) -> Callable[[Any], None]:
    """Return a callback whose error is the answer to the request."""

    def guarded(value: Any) -> None:
        try:
            then(value)
        except Refused as error:
            exchange.refuse(error)

    return guarded


def _planned(table: MetadataTable, plan: planner.MovePlan, notes: list[str]) -> PlannedMoves:
    rows = _blocked(table, plan)
    for step in plan.steps[:ROWS_MAX]:
        rows.append(row := _row(table, step.log_id, step.before, step.after))
        row.left = step.size * len(step.receivers)
        row.size = step.size
    left = sum(step.size * len(step.receivers) for step in plan.steps)
    return PlannedMoves(
        index=0,
        moves=rows[:ROWS_MAX],
        count=len(plan.steps) + len(plan.blocked),
        left=left,
        notes=notes,
    )


def _blocked(table: MetadataTable, plan: planner.MovePlan) -> list[MoveRow]:
    rows = []
    for log_id, why in plan.blocked.items():
        replicas = moves.replicas_of(table, log_id)
        if replicas and log_id not in table.moves:
            rows.append(row := _row(table, log_id, replicas, ()))
            row.stuck = why
    return rows


def _row(
    table: MetadataTable, log_id: LogId, origin: Iterable[Member], target: Iterable[Member]
) -> MoveRow:
    placed = table.partition_of(log_id)
    assert placed is not None, "only logs of the table move"
    before = [member.node for member in origin]
    after = [member.node for member in target]
    return MoveRow(placed[0].name, placed[1].partition, before, after, 0, 0)
