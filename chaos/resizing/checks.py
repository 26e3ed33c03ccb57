"""Checks that a restored cluster had the original of one point, and has gone on from there.

The idea: the clients of the restored cluster have other names than those of the original, and every
value begins with its client's name. So the last read shows where the backup ended.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.ids import TopicPartition
from aegis_cluster.testing.verdicts.history import Outcome
from chaos.processes import checks as usual
from chaos.processes.banking import ACCOUNTS, RESULTS
from chaos.processes.checks import NotKnown, judge_one
from chaos.rolling import checks as rolling

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from chaos.processes.checks import Judgement
    from chaos.rolling.checks import Rolled


class Restored(NamedTuple):
    """What clients saw in both clusters, and when the backup began and ended."""

    original: Rolled
    copy: Rolled
    began_us: int
    ended_us: int


def records(restored: Restored) -> Iterator[str]:
    """Each partition begins as the original does, has everything that was acknowledged before the
    backup began, and nothing that was sent after its end."""
    original, copy = restored.original.written, restored.copy.written
    if not original or not copy:
        raise NotKnown("a topic was not read to the end")
    known, kept = set(original.values()), set(copy.values())
    for where, value in copy.items():
        if value in known and original.get(where) != value:
            yield f"{value} is at {where}, where the original has {original.get(where)}"
    for write in restored.original.recorded.history.writes:
        value = str(write.values[0])
        is_due = write.outcome is Outcome.OK and write.ended_us < restored.began_us
        if is_due and value not in kept:
            yield f"{value} was acknowledged before the backup, and is missing"
        if write.invoked_us > restored.ended_us and value in kept:
            yield f"{value} was sent after the backup, and is in it"
    for write in restored.copy.recorded.history.writes:
        if write.outcome is Outcome.OK and str(write.values[0]) not in kept:
            yield f"{write.values[0]!r} was acknowledged after the restore, and is missing"


def _committed(rolled: Rolled, topic: str) -> list[list[str]]:
    """The transaction, the order and the role of each record."""
    final = rolled.recorded.transactions.final
    if TopicPartition(topic, 0) not in final:
        raise NotKnown(f"{topic} was not read to the end")
    return [
        (value or b"").decode().split("/")
        for partition, rows in final.items()
        if partition.topic == topic
        for _, _, value in rows
    ]


def orders(restored: Restored) -> Iterator[str]:
    """The group has handled each order exactly once: before the backup, or after the restore."""
    written = Counter(value.decode() for rows in restored.copy.recorded.history.final.values()
                      for _, value in rows)  # fmt: skip
    handled = Counter(order for _, order, _ in _committed(restored.copy, RESULTS))
    for order in written.keys() | handled.keys():
        if (written[order], handled[order]) != (1, 1):
            yield f"{order} is stored {written[order]} times, and handled {handled[order]} times"


def transfers(restored: Restored) -> Iterator[str]:
    """No transaction is there in part."""
    roles: dict[tuple[str, str], list[str]] = {}
    for topic in (ACCOUNTS, RESULTS):
        for transaction, order, role in _committed(restored.copy, topic):
            roles.setdefault((transaction, order), []).append(role)
    for (transaction, order), have in roles.items():
        is_tellers = order == f"order-{transaction}"
        if sorted(have) != (["from", "to"] if is_tellers else ["from", "result", "to"]):
            yield f"of {order}, the transaction {transaction} has {have}"


def crew(restored: Restored) -> Iterator[str]:
    """The queue delivers what was not acknowledged at the backup's point, and nothing else."""
    original, copy = restored.original, restored.copy
    if not copy.acknowledged:
        raise NotKnown("the crew has acknowledged nothing")
    delivered, values = {where for where, _ in copy.got}, original.written
    first_got = dict(reversed(original.got))
    for where, value in copy.written.items():
        is_old = values.get(where) == value
        acknowledged = original.acknowledged.get(where, [])
        if where in delivered:
            if is_old and any(at < restored.began_us for at in acknowledged):
                yield f"{value} was acknowledged before the backup, and is delivered again"
        elif not is_old or first_got.get(where, float("inf")) > restored.ended_us:
            yield f"{value} was not delivered before the backup's end, nor after the restore"


def streams(restored: Restored) -> Iterator[str]:
    """A stream has whole appends of the original up to the backup's point, then the new ones."""
    for name, history in restored.original.streams.items():
        copy = restored.copy.streams[name]
        if not history.final or not copy.final:
            raise NotKnown(f"{name} was not read to the end")
        count = len(set(copy.final) & set(history.final))
        if copy.final[:count] != history.final[:count]:
            yield f"{name} does not begin as the original does"
        for append in history.appends:
            kept = sum(event in copy.final for event in append.ids)
            is_due = append.outcome is Outcome.OK and append.ended < restored.began_us
            if kept != len(append.ids) and (kept or is_due):
                yield f"{name} has {kept} of the events {append.ids}"
        for append in copy.appends:
            stored = copy.final[append.version :][: len(append.ids)]
            if append.outcome is Outcome.OK and stored != append.ids:
                yield f"{name} has {stored} where {append.ids} were appended after the restore"


def feeds(restored: Restored) -> Iterator[str]:
    """In both clusters, the feed has each row once, in order."""
    for rolled in (restored.original, restored.copy):
        if rolled.feed is None:
            raise NotKnown("a feed was not read")
        numbers, last = rolled.feed
        if numbers != list(range(1, last + 1)):
            yield f"of the rows 1 to {last}, a feed has {numbers}"


def counted(restored: Restored) -> Iterator[str]:
    """The processor has counted each message once."""
    return rolling.counted(restored.copy)


def works(restored: Restored) -> Iterable[str]:
    """Nothing has crashed, and everything came to its end."""
    recorded = restored.copy.recorded
    return [*usual.crash(recorded), *usual.progress(recorded)]


CHECKS: Final[tuple[Callable[[Restored], Iterable[str]], ...]] = (
    records, orders, transfers, crew, streams, feeds, counted, works,
)  # fmt: skip


def judge(restored: Restored, title: str) -> list[Judgement]:
    """Run all checks."""
    return [judge_one(f"{title}: {check.__name__}", partial(check, restored)) for check in CHECKS]
