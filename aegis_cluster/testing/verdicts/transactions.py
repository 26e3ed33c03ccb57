"""Checks a history of transactions, without knowledge of how the cluster works.

Each promise is a short function over plain data, which returns a sentence for each violation. Like
Kafka's, the model allows two transactions to write to the same partitions in different orders (G0),
unless something else orders them.

The clients model a bank: they consume orders, and transfer money between accounts. The history's
`rounds` are readers' positions at single moments.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.testing.verdicts.anomalies import (
    Appended,
    ListTransaction,
    Observed,
    Status,
    find_anomalies,
)
from aegis_cluster.testing.verdicts.history import Outcome

if TYPE_CHECKING:
    from aegis_cluster.ids import TopicPartition
    from aegis_cluster.testing.verdicts.transaction_history import (
        Append,
        Position,
        Transaction,
        TransactionHistory,
    )

FINAL: Final = "the last read"


def check_transactions(history: TransactionHistory) -> list[str]:
    """Run all checks of what transactional clients can see."""
    return [f"{check.__name__}: {problem}" for check in CHECKS for problem in check(history)]


def _observed(history: TransactionHistory) -> Iterator[tuple[TopicPartition, bytes, str]]:
    """(partition, value, source) for each report that a value is committed."""
    for seen in history.seen:
        yield seen.partition, seen.value, f"reader {seen.reader}"
    for transaction in history.transactions:
        for poll in transaction.polls:
            for value in poll.values:
                yield poll.partition, value, _name(transaction)
    for partition, rows in history.final.items():
        for _, _, value in rows:
            yield partition, value, FINAL


def _name(transaction: Transaction) -> str:
    return f"transaction {transaction.number} of {transaction.name!r}"


def aborted_read(history: TransactionHistory) -> Iterator[str]:
    """No reader sees an aborted value (G1a), or one that nobody wrote."""
    known = history.by_value()
    reported = set()
    for partition, value, who in _observed(history):
        if value in reported:
            continue
        if value not in known or known[value][1].partition != partition:
            reported.add(value)
            yield f"{value!r} in {partition} was never written there, says {who}"
        elif known[value][0].outcome is Outcome.REFUSED:
            reported.add(value)
            yield f"{value!r} in {partition} is of {_name(known[value][0])}, aborted; seen by {who}"


def torn_transaction(history: TransactionHistory) -> Iterator[str]:
    """A reader that has passed several records of a transaction has seen all or none of them."""
    seen = history.seen_by_reader()
    for reader, positions in history.last_positions().items():
        for transaction in history.transactions:
            passed = [
                append
                for append in transaction.appends
                if 0 <= append.offset < positions.get(append.partition, 0)
                and append.partition not in history.compacted
            ]
            there = [append for append in passed if append.value in seen[reader]]
            if 0 < len(there) < len(passed):
                yield _torn(transaction, f"reader {reader}", there, passed)
    if not history.final:
        return
    final = {value for rows in history.final.values() for _, _, value in rows}
    for transaction in history.transactions:
        written = [
            append for append in transaction.appends if append.partition not in history.compacted
        ]
        there = [append for append in written if append.value in final]
        if 0 < len(there) < len(written):
            yield _torn(transaction, FINAL, there, written)


def _torn(
    transaction: Transaction, who: str, there: Sequence[Append], written: Sequence[Append]
) -> str:
    lacking = next(append for append in written if append not in there)
    return (
        f"{who} has {len(there)} of {len(written)} records of {_name(transaction)}; not"
        f" {lacking.value!r} at {lacking.partition}@{lacking.offset}"
    )


def lost_transaction(history: TransactionHistory) -> Iterator[str]:
    """All records of a committed transaction are at their acknowledged offsets in the last read."""
    for partition, rows in history.final.items():
        if partition in history.compacted:
            continue
        there = {value: offset for offset, _, value in rows}
        for transaction in history.transactions:
            if transaction.outcome is not Outcome.OK:
                continue
            for append in transaction.appends:
                if append.partition == partition and there.get(append.value) != append.offset:
                    where = f"{partition}@{append.offset}"
                    yield f"{append.value!r} of {_name(transaction)} is not at {where}"


def duplicate(history: TransactionHistory) -> Iterator[str]:
    """No value is stored twice."""
    counts = Counter(value for rows in history.final.values() for _, _, value in rows)
    for value, count in counts.items():
        if count > 1:
            yield f"{value!r} stands {count} times"


def processed_once(history: TransactionHistory) -> Iterator[str]:
    """Each order has one committed result."""
    if not history.final:
        return
    known = history.by_value()
    counts: Counter[bytes] = Counter()
    for rows in history.final.values():
        for _, _, value in rows:
            if value in known and known[value][1].order is not None:
                counts[known[value][1].order or b""] += 1
    inputs = {order for rows in history.inputs.values() for _, _, order in rows}
    for order, count in counts.items():
        if count > 1:
            yield f"{order!r} was handled {count} times"
        if order not in inputs:
            yield f"{order!r} was handled, and nobody has sent it"
    for partition, rows in history.inputs.items():
        behind = max(
            (at.offset for at in history.positions if at.partition == partition), default=0
        )
        for offset, _, order in rows:
            if offset < behind and order not in counts:
                where = f"{partition}@{offset}"
                yield f"{order!r} at {where} is behind the group, and was never handled"


def position_goes_back(history: TransactionHistory) -> Iterator[str]:
    """A group's committed offset is not lower than one that was known before the request."""
    by_partition: defaultdict[TopicPartition, list[Position]] = defaultdict(list)
    for position in history.positions:
        by_partition[position.partition].append(position)
    for partition, positions in by_partition.items():
        for position in positions:
            before = max(
                (known.offset for known in positions if _binds(known, position)), default=0
            )
            if position.offset < before:
                yield f"{partition} was said to be at {position.offset}, and was at {before} before"


def _binds(known: Position, later: Position) -> bool:
    """Whether `known` is a lower limit for `later`, since it was known before that was
    requested."""
    # A position without a request time is from an acknowledged commit. Only a `stable` read, which
    # waits for open transactions (KIP-447), has to include it.
    is_commit = known.asked_us < 0
    return known.at_us < later.asked_us and (later.stable or not is_commit)


def fenced(history: TransactionHistory) -> Iterator[str]:
    """A process cannot commit after another one has taken over its transactional id."""
    for transaction in history.transactions:
        if transaction.outcome is not Outcome.OK:
            continue
        client = transaction.client
        takeovers = [each for each in history.takeovers if each.name == transaction.name]
        last_takeover_us = max(
            (each.at_us for each in takeovers if each.client == client), default=0
        )
        for takeover in takeovers:
            if (
                takeover.client != client
                and last_takeover_us < takeover.asked_us
                and takeover.at_us < transaction.commit_us
            ):
                yield (
                    f"{_name(transaction)} of client {client} was committed after client"
                    f" {takeover.client} had taken over"
                )


def balance(history: TransactionHistory) -> Iterator[str]:
    """Transfers keep the total at 0, at the end and for every reader at any moment.

    A reader reads each partition on its own, so it may have passed only one side of a transfer;
    such transfers do not count.
    """
    known = history.by_value()
    if history.final:
        amounts = [
            known[value][1].amount
            for rows in history.final.values()
            for _, _, value in rows
            if value in known
        ]
        if sum(amounts):
            yield f"in the end accounts have {sum(amounts)} in all, not 0"
    seen = history.seen_by_reader()
    readers = {moment.reader for moment in history.rounds}
    unbalanced = {reader: [*_unbalanced(history, seen[reader])] for reader in readers}
    reported = set()
    for moment in history.rounds:
        if moment.reader in reported:
            continue
        total = sum(
            amount
            for sides, amount in unbalanced[moment.reader]
            if all(0 <= side.offset < moment.positions.get(side.partition, 0) for side in sides)
        )
        if total:
            reported.add(moment.reader)
            yield f"reader {moment.reader} has seen {total} in all, not 0"


def _unbalanced(
    history: TransactionHistory, seen: set[bytes]
) -> Iterator[tuple[list[Append], int]]:
    """The sides of each transfer, with the sum that a reader has seen of them, unless that is 0."""
    for transaction in history.transactions:
        sides = [append for append in transaction.appends if append.amount]
        if amount := sum(side.amount for side in sides if side.value in seen):
            yield sides, amount


def latest_of_key(history: TransactionHistory) -> Iterator[str]:
    """A compacted partition still has the latest committed record of each key."""
    latest: dict[tuple[TopicPartition, bytes | None], Append] = {}
    for transaction in history.transactions:
        if transaction.outcome is Outcome.OK:
            for append in transaction.appends:
                key = (append.partition, append.key)
                if append.partition in history.compacted and (
                    key not in latest or latest[key].offset < append.offset
                ):
                    latest[key] = append
    for (partition, name), append in latest.items():
        if partition in history.final:
            rows = [row for row in history.final[partition] if row[1] == name]
            # A later record may come from a transaction with an unknown outcome.
            if not any(offset >= append.offset for offset, _, _ in rows):
                yield f"{partition} has lost {append.value!r}, the latest of key {name!r}"


def isolation(history: TransactionHistory) -> Iterator[str]:
    """The reads of transactions have none of Adya's anomalies G1a, G1b and G1c, nor G0 if one
    transaction writes at a time."""
    orders: dict[Hashable, list[Hashable]] = {
        partition: [value for _, _, value in rows]
        for partition, rows in history.final.items()
        if partition in history.lists
    }
    try:
        anomalies = find_anomalies(
            [_as_lists(transaction, history) for transaction in history.transactions],
            orders,
            writers_are_ordered=history.one_writer_at_a_time,
        )
    except ValueError as error:  # a value was appended twice
        yield str(error)
    else:
        yield from map(str, anomalies)


_STATUS: Final = {Outcome.OK: Status.COMMITTED, Outcome.REFUSED: Status.ABORTED}


def _as_lists(transaction: Transaction, history: TransactionHistory) -> ListTransaction:
    reads = [Observed(poll.partition, poll.values) for poll in transaction.polls]
    writes = [
        Appended(append.partition, append.value)
        for append in transaction.appends
        if append.partition in history.lists
    ]
    status = _STATUS.get(transaction.outcome, Status.UNKNOWN)
    return ListTransaction(f"T{transaction.number}", status, (*reads, *writes))


CHECKS: Final[tuple[Callable[[TransactionHistory], Iterator[str]], ...]] = (
    aborted_read,
    torn_transaction,
    lost_transaction,
    duplicate,
    processed_once,
    position_goes_back,
    fenced,
    balance,
    latest_of_key,
    isolation,
)
