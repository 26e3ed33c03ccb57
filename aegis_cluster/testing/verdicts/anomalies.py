"""Adya's anomalies in histories of transactions over lists: G0, G1a, G1b and G1c.

The idea (Adya 1999; Elle, VLDB 2020): a transaction appends values to lists and reads whole lists.
Every value is appended once, so a list that was read shows the order of its values, and which
transaction appended each. That gives two kinds of edges between transactions:

    ww  its value comes directly before a value of the other one
    wr  the other one has read its value

- G0, a write cycle: a cycle of ww edges.
- G1a, an aborted read: a transaction has read a value of an aborted one.
- G1b, an intermediate read: a transaction has read only a part of what another one appended.
- G1c, circular information flow: a cycle of ww and wr edges with a wr edge in it.

And `incompatible-order`: two reads of one list of which neither begins the other.

The rule it protects: a transaction whose outcome is unknown counts as committed as soon as one of
its values was read, and not before.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final, NamedTuple


class Status(Enum):
    COMMITTED = "committed"
    ABORTED = "aborted"
    UNKNOWN = "unknown"


class Appended(NamedTuple):
    key: Hashable
    value: Hashable


class Observed(NamedTuple):
    """A list as it was read, from its beginning."""

    key: Hashable
    values: tuple[Hashable, ...]


@dataclass(frozen=True, slots=True)
class ListTransaction:
    """A transaction with its appends and reads, in order.

    name: must be unique; errors name it.
    """

    name: str
    status: Status
    ops: tuple[Appended | Observed, ...]


class Anomaly(NamedTuple):
    kind: str
    text: str

    def __str__(self) -> str:
        return f"{self.kind}: {self.text}"


EDGES_TRIED: Final = 20
"""The number of edges that are tried, to report the shortest of the cycles through them."""

Graph = dict[str, dict[str, str]]
"""The edges from each transaction to others, with the reason for the edge."""


def find_anomalies(
    transactions: Sequence[ListTransaction],
    orders: Mapping[Any, Sequence[Any]] | None = None,
    *,
    writers_are_ordered: bool = True,
) -> list[Anomaly]:
    """Find all anomalies; without any, the history is consistent with read committed.

    orders: the final values of each list, if known; otherwise the longest read counts.
    writers_are_ordered: False if the system may let two transactions write to the same lists in
        different orders, as Kafka's model does. Then ww edges prove nothing, so G0 is not checked,
        and G1c is a cycle of wr edges.

    Raises `ValueError` if a value was appended twice.
    """
    return list(_AnomalyFinder(transactions, orders or {}, writers_are_ordered).judge())


class _AnomalyFinder:
    def __init__(
        self,
        transactions: Sequence[ListTransaction],
        orders: Mapping[Hashable, Sequence[Hashable]],
        writers_are_ordered: bool,
    ) -> None:
        self.transactions = {transaction.name: transaction for transaction in transactions}
        self.writers_are_ordered = writers_are_ordered
        self.writer: dict[tuple[Hashable, Hashable], str] = {}
        self.written: defaultdict[tuple[str, Hashable], list[Hashable]] = defaultdict(list)
        """(transaction, list) -> the values that it appended, in order."""
        for transaction in transactions:
            for op in transaction.ops:
                if isinstance(op, Appended):
                    self._note_append(transaction.name, op)
        self.orders = {key: list(values) for key, values in orders.items()}
        for _, op in self._reads():
            if op.key not in orders and len(op.values) > len(self.orders.get(op.key, ())):
                self.orders[op.key] = list(op.values)

    def _note_append(self, name: str, op: Appended) -> None:
        if (op.key, op.value) in self.writer:
            raise ValueError(f"{op.value!r} was appended to {op.key!r} twice.")
        self.writer[op.key, op.value] = name
        self.written[name, op.key].append(op.value)

    def _reads(self) -> Iterator[tuple[str, Observed]]:
        """All reads, also those of aborted transactions, which must be correct, too."""
        for transaction in self.transactions.values():
            for op in transaction.ops:
                if isinstance(op, Observed):
                    yield transaction.name, op

    def judge(self) -> Iterator[Anomaly]:
        yield from self._incompatible_orders()
        yield from self._aborted_reads()
        yield from self._intermediate_reads()
        ww = self._write_edges() if self.writers_are_ordered else {}
        for cycle in _cycles(ww):
            yield Anomaly("G0", _described(cycle, ww))
        wr = self._read_edges()
        both = _merged(ww, wr)
        for cycle in _cycles(both, through=wr):
            yield Anomaly("G1c", _described(cycle, both))

    def _incompatible_orders(self) -> Iterator[Anomaly]:
        for name, op in self._reads():
            order = self.orders.get(op.key, [])
            if list(op.values) != order[: len(op.values)]:
                yield Anomaly(
                    "incompatible-order",
                    f"{name} has read {op.key!r} as {_short(op.values)}, and it is"
                    f" {_short(order[: len(op.values) + 1])}",
                )

    def _aborted_reads(self) -> Iterator[Anomaly]:
        anomalies = set()
        for name, op in self._reads():
            for value in op.values:
                writer = self.writer.get((op.key, value))
                if writer is None:
                    anomalies.add((op.key, value, f"{name} has read what nobody wrote"))
                elif writer != name and self.transactions[writer].status is Status.ABORTED:
                    anomalies.add(
                        (op.key, value, f"{name} has read of {writer}, which was aborted")
                    )
        for key, value, text in sorted(anomalies, key=repr):
            yield Anomaly("G1a", f"{text}: {value!r} in {key!r}")

    def _intermediate_reads(self) -> Iterator[Anomaly]:
        for name, op in self._reads():
            there = set(op.values)
            for writer in sorted({self.writer.get((op.key, v), name) for v in op.values} - {name}):
                if self.transactions[writer].status is Status.ABORTED:
                    continue  # reported as G1a
                lacking = [v for v in self.written[writer, op.key] if v not in there]
                if lacking:
                    yield Anomaly(
                        "G1b",
                        f"{name} has read a part of {writer} in {op.key!r}, and not"
                        f" {_short(lacking)}",
                    )

    def _write_edges(self) -> Graph:
        graph: Graph = defaultdict(dict)
        for key, order in self.orders.items():
            before: str | None = None
            for value in order:
                writer = self.writer.get((key, value))
                if writer is None or self.transactions[writer].status is Status.ABORTED:
                    continue  # reported as G1a
                if before not in (None, writer):
                    graph[str(before)].setdefault(writer, f"ww {value!r} in {key!r}")
                before = writer
        return graph

    def _read_edges(self) -> Graph:
        """Edges from the writer of the last value that was read. The writers of earlier values come
        before it by ww edges; if writers are not ordered, each of them gets an edge."""
        graph: Graph = defaultdict(dict)
        for name, op in self._reads():
            if self.transactions[name].status is Status.ABORTED:
                continue
            values = op.values[-1:] if self.writers_are_ordered else op.values
            for value in values:
                writer = self.writer.get((op.key, value))
                if writer not in (None, name):
                    graph[str(writer)].setdefault(name, f"wr {value!r} in {op.key!r}")
        return graph


def _merged(first: Graph, other: Graph) -> Graph:
    """Merge two graphs; if both have an edge between the same transactions, that of `other` is
    kept."""
    graph: Graph = defaultdict(dict)
    for edges in (first, other):
        for source, targets in edges.items():
            graph[source].update(targets)
    return graph


def _cycles(graph: Graph, *, through: Graph | None = None) -> Iterator[list[str]]:
    """Find a short cycle in each strongly connected part.

    through: only cycles with one of these edges.
    """
    for part in _strong_parts(graph):
        sources = sorted(part)
        edges = [
            (source, target)
            for source in sources
            for target in (through if through is not None else graph).get(source, {})
            if target in part
        ]
        paths = [
            _shortest_path(graph, part, target, source) for source, target in edges[:EDGES_TRIED]
        ]
        if paths:
            yield min(paths, key=len)


def _shortest_path(graph: Graph, part: set[str], start: str, end: str) -> list[str]:
    """The shortest path between two transactions of the same strongly connected part."""
    before: dict[str, str] = {start: start}
    queue = deque([start])
    while end not in before:
        at = queue.popleft()
        for target in graph.get(at, {}):
            if target in part and target not in before:
                before[target] = at
                queue.append(target)
    path = [end]
    while path[-1] != start:
        path.append(before[path[-1]])
    return path[::-1]


def _strong_parts(graph: Graph) -> Iterator[set[str]]:
    """The strongly connected parts with at least two transactions (Tarjan 1972, without
    recursion)."""
    index: dict[str, int] = {}
    low: dict[str, int] = {}
    stack: list[str] = []
    on_stack: set[str] = set()
    for root in list(graph):
        if root in index:
            continue
        work: list[tuple[str, Iterator[str]]] = [(root, iter(list(graph.get(root, {}))))]
        index[root] = low[root] = len(index)
        stack.append(root)
        on_stack.add(root)
        while work:
            at, targets = work[-1]
            target = next(targets, None)
            if target is None:
                work.pop()
                if work:
                    low[work[-1][0]] = min(low[work[-1][0]], low[at])
                if low[at] == index[at]:
                    depth = stack.index(at)
                    part = set(stack[depth:])
                    del stack[depth:]
                    on_stack -= part
                    if len(part) > 1:
                        yield part
            elif target not in index:
                index[target] = low[target] = len(index)
                stack.append(target)
                on_stack.add(target)
                work.append((target, iter(list(graph.get(target, {})))))
            elif target in on_stack:
                low[at] = min(low[at], index[target])


def _described(cycle: Sequence[str], graph: Graph) -> str:
    """The cycle in words, back to its start."""
    steps = zip(cycle, [*cycle[1:], cycle[0]], strict=True)
    return f"{cycle[0]}" + "".join(f" -({graph[a][b]})-> {b}" for a, b in steps)


def _short(values: Iterable[Hashable]) -> str:
    shown = list(values)
    return repr(shown if len(shown) <= 6 else ["...", *shown[-5:]])
