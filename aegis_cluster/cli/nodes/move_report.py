"""Shows plans and progress of replica reassignments (moves), for people and as JSON."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.quantities import rough_duration
from aegis_cluster.cli.output.tables import AlertCell, format_count, show, size
from aegis_cluster.cli.output.terminal import note, say
from aegis_cluster.errors import AegisError
from aegis_cluster.monitoring.explain.findings import join_names, pluralize

if TYPE_CHECKING:
    from aegis_cluster.ids import NodeId
    from aegis_cluster.wire.messages.moves import MoveRow, Moves, NodeRow, PlannedMoves

    Names = Mapping[NodeId, str]

ROWS_SHOWN: Final = 100
REPORT_EVERY_S: Final = 2.0
STUCK_S: Final = 3.0
"""A problem that ends by itself within this time, such as an election, is not worth a line."""


def names_in(moves: Moves) -> Names:
    return {row.node: row.name for row in moves.nodes}


def _named(nodes: Sequence[NodeId], names: Names) -> list[str]:
    return [names.get(node, f"node {node}") for node in nodes]


def _move_value(row: MoveRow, names: Names) -> dict[str, Any]:
    return {
        "topic": row.topic,
        "partition": row.partition,
        "from": _named(row.origin, names),
        "to": _named(row.target, names),
        "bytes": row.size,
        "bytes_left": row.left,
        "stuck": row.stuck or None,
    }


def node_value(row: NodeRow) -> dict[str, Any]:
    return {
        "id": row.node,
        "name": row.name,
        "rack": row.rack or None,
        "state": row.state,
        "alive": row.is_up,
        "replicas": row.replicas,
        "waits_for": row.waits,
    }


def plan_value(planned: PlannedMoves, names: Names) -> dict[str, Any]:
    moves = [_move_value(row, names) for row in planned.moves]
    return {"count": planned.count, "bytes": planned.left, "moves": moves, "notes": planned.notes}


def moves_value(moves: Moves) -> dict[str, Any]:
    names = names_in(moves)
    return {
        "nodes": list(map(node_value, moves.nodes)),
        "moves": [_move_value(row, names) for row in moves.moves],
        "waiting": moves.waiting,
        "bytes_left": _left(moves),
        "rebalancing": moves.is_rebalancing,
        "rate": moves.rate,
    }


def _left(moves: Moves) -> int:
    return moves.waiting_bytes + sum(row.left for row in moves.moves)


def extent(planned: PlannedMoves) -> str:
    """How much a plan moves, as the end of a sentence."""
    if not planned.count:
        return "nothing has to move"
    return f"{pluralize(planned.count, 'partition', 'move')}, with {size(planned.left)} to copy"


def show_rows(rows: Sequence[MoveRow], names: Names, *, are_running: bool) -> None:
    """Print a table of moves, those that are stuck first."""

    def cells(row: MoveRow) -> Iterator[object]:
        yield f"{row.topic}/{row.partition}"
        yield tuple(_named(row.origin, names))
        yield tuple(_named(row.target, names))
        if are_running:
            whole = row.size * len({*row.target} - {*row.origin})
            yield f"{max(0, 100 - 100 * row.left // whole)} %" if whole else None
        yield size(row.left)
        if any_stuck:
            yield AlertCell(row.stuck)

    any_stuck = any(row.stuck for row in rows)
    columns = ["partition", "from", "to", *(["done"] if are_running else []), "to copy"]
    shown = sorted(rows, key=lambda row: not row.stuck)[:ROWS_SHOWN]
    show([*columns, *(["stuck"] if any_stuck else [])], [list(cells(row)) for row in shown])
    if len(rows) > len(shown):
        note(f"{format_count(len(rows) - len(shown))} more; --json has them.")


def show_nodes(rows: Sequence[NodeRow]) -> None:
    def answers(row: NodeRow) -> str | None:
        return None if row.state == "removed" else "yes" if row.is_up else AlertCell("no")

    show(
        ["node", "id", "rack", "state", "answers", "replicas"],
        [
            [r.name, r.node, r.rack or None, r.state, answers(r), format_count(r.replicas)]
            for r in rows
        ],
    )


def show_moves(moves: Moves) -> None:
    activities = [
        f"{row.name} is {row.state}" for row in moves.nodes if row.state in _TRANSITIONAL_STATES
    ]
    if moves.is_rebalancing:
        activities += ["The cluster is being rebalanced"]
    say(*(f"{doing}." for doing in activities), *_waits(moves))
    if not moves.moves and not moves.waiting:
        say("No partition moves.")
        return
    say(f"{_summary(moves)}, at up to {size(moves.rate)}/s from each node.", "")
    show_rows(moves.moves, names_in(moves), are_running=True)


_TRANSITIONAL_STATES: Final = ("joining", "draining", "leaving")


def _summary(moves: Moves) -> str:
    running = pluralize(sum(bool(row.target) for row in moves.moves), "partition", "move")
    waiting = f", {format_count(moves.waiting)} more to come" if moves.waiting else ""
    return f"{running}{waiting}; {size(_left(moves))} to copy"


def _waits(moves: Moves) -> list[str]:
    return [f"{row.name} waits: {what}." for row in moves.nodes for what in row.waits]


class MoveProgressReport:
    """Reports on standard error how far the moves are, and once what is stuck."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._report_at = 0.0
        self._reported = ""
        self._first: tuple[float, int] | None = None
        """The time at which most was left to copy, and how much."""
        self._problems: dict[str, float] = {}
        """Since when each has lasted; infinity once it was reported."""

    def __call__(self, look: Moves | AegisError) -> None:
        now = self._clock()
        problems = {"": str(look)} if isinstance(look, AegisError) else _problems(look)
        self._problems = {key: self._problems.get(key, now) for key in problems}
        for key, since in self._problems.items():
            if now - since >= STUCK_S:
                note(problems[key])
                self._problems[key] = float("inf")
        if not isinstance(look, AegisError) and (look.moves or look.waiting):
            self._report(look, now)

    def _report(self, moves: Moves, now: float) -> None:
        summary = _summary(moves)
        left = _left(moves)
        if self._first is None or left >= self._first[1]:
            self._first = now, left
        if now < self._report_at or summary == self._reported:
            return
        self._report_at = now + REPORT_EVERY_S
        self._reported = summary
        began, most = self._first
        if stuck := sum(bool(row.stuck) for row in moves.moves):
            summary += f"; {format_count(stuck)} stuck, see `aegis cluster moves`"
        elif 0 < left < most and now > began:
            rate = (most - left) / (now - began)
            summary += (
                f", {size(round(rate))}/s, about {rough_duration(round(1_000 * left / rate))} more"
            )
        note(summary)


def _problems(moves: Moves) -> dict[str, str]:
    """Return a sentence for each reason, however many partitions it holds up."""
    stuck: dict[str, list[str]] = {}
    for row in moves.moves:
        if row.stuck:
            stuck.setdefault(row.stuck, []).append(f"{row.topic}/{row.partition}")
    sentences = {why: f"Stuck: {join_names(names)}: {why}." for why, names in stuck.items()}
    return sentences | {sentence: sentence for sentence in _waits(moves)}
