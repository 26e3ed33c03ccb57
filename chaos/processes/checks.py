"""Checks a recorded history; the verdict of each check is valid, invalid or unknown.

The idea: most promises are those of the simulator, so its checks are used
(`aegis_cluster.testing`). The others here concern only real runs. A check that raises an error or
lacks data gives unknown, never valid: without a last read, a history proves nothing about lost
writes.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from enum import Enum
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

from aegis_cluster.testing.verdicts import checkers
from aegis_cluster.testing.verdicts import transactions as transaction_checks
from aegis_cluster.testing.verdicts.history import Outcome

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from aegis_cluster.testing.verdicts.history import Read
    from aegis_cluster.testing.verdicts.transaction_history import TransactionHistory
    from chaos.processes.recording import Recorded

    Check = Callable[[Recorded], Iterable[str]]

SHOWN_MAX: Final = 20
"""The limit for the violations that each check reports; the history has the rest."""


class Verdict(Enum):
    VALID = "valid"
    INVALID = "invalid"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Judgement:
    """The result of one check of a history."""

    check: str
    verdict: Verdict
    found: tuple[str, ...] = ()
    """The first violations, or why the verdict is unknown."""


class NotKnown(Exception):
    """Raised if the history lacks what a check needs."""


# ---- checks: each returns a sentence for each violation of one promise


def lost_write(recorded: Recorded) -> Iterable[str]:
    """Every value that was acknowledged or read is there in the last read."""
    _require_last_read(recorded)
    return checkers.lost_write(recorded.history)


def duplicate(recorded: Recorded) -> Iterable[str]:
    """No value is at two offsets."""
    return checkers.duplicate(recorded.history)


def inconsistent_offsets(recorded: Recorded) -> Iterable[str]:
    """An offset has the same value in all reports."""
    return checkers.inconsistent_offsets(recorded.history)


def nonmonotonic_send(recorded: Recorded) -> Iterable[str]:
    """The records of a producer are in the order in which it sent them."""
    _require_last_read(recorded)
    return checkers.nonmonotonic_send(recorded.history)


def poll_skip(recorded: Recorded) -> Iterator[str]:
    """A reader, which starts at offset 0, skips nothing."""
    for read, wanted in _with_next(recorded):
        if read.offset > wanted:
            yield f"reader {read.reader} got {read.partition}@{read.offset}, not @{wanted}"


def nonmonotonic_poll(recorded: Recorded) -> Iterator[str]:
    """A reader never goes back."""
    for read, wanted in _with_next(recorded):
        if read.offset < wanted:
            yield f"reader {read.reader} got {read.partition}@{read.offset} after @{wanted - 1}"


def aborted_read(recorded: Recorded) -> Iterable[str]:
    """No refused value is ever read (G1a), and no value that nobody wrote."""
    return checkers.aborted_read(recorded.history)


def read_above_commit(recorded: Recorded) -> Iterator[str]:
    """Every record that was read is in the last read, so it was committed when it was read."""
    _require_last_read(recorded)
    there = {partition: dict(found) for partition, found in recorded.history.final.items()}
    for read in recorded.history.reads:
        if there[read.partition].get(read.offset) != read.value:
            yield (
                f"reader {read.reader} got {read.value!r} at {read.partition}@{read.offset}, but"
                f" the last read got {there[read.partition].get(read.offset)!r}"
            )


def stale_read(recorded: Recorded) -> Iterable[str]:
    """A requested high watermark covers everything that was known before the request."""
    return checkers.stale_read(recorded.history)


def denied_read(recorded: Recorded) -> Iterable[str]:
    """No reader is told that an existing offset is out of range."""
    return checkers.denied_read(recorded.history)


def hole(recorded: Recorded) -> Iterable[str]:
    """There are no gaps between offsets."""
    _require_last_read(recorded)
    return checkers.hole(recorded.history)


def unseen(recorded: Recorded) -> Iterator[str]:
    """After the last fault, every remaining reader reaches the end."""
    _require_last_read(recorded)
    ends = {partition: len(found) for partition, found in recorded.history.final.items()}
    for reader, positions in recorded.unfinished.items():
        missing = sum(max(0, end - positions.get(p, 0)) for p, end in ends.items())
        yield f"reader {reader} never got {missing} records after the last fault: {positions}"


def group_skip(recorded: Recorded) -> Iterator[str]:
    """A member gets a message only after all earlier ones of its partition were handled."""
    frontier: defaultdict[int, int] = defaultdict(int)
    for member, partition, offset in recorded.handled:
        if offset > frontier[partition]:
            yield (
                f"member {member} got {partition}@{offset}, but {partition}@{frontier[partition]}"
                " was not handled yet"
            )
        frontier[partition] = max(frontier[partition], offset + 1)


def group_unseen(recorded: Recorded) -> Iterator[str]:
    """After the last fault, the group handles everything."""
    if not recorded.handled:
        return
    _require_last_read(recorded)
    seen = {(partition, offset) for _, partition, offset in recorded.handled}
    for partition, found in recorded.history.final.items():
        missing = [offset for offset, _ in found if (partition, offset) not in seen]
        if missing:
            yield f"the group never got {len(missing)} records from {partition}@{missing[0]} on"


def progress(recorded: Recorded) -> Iterator[str]:
    """The cluster works again after the last fault. The verdict is unknown if no write was
    acknowledged."""
    yield from recorded.not_healed
    if not any(write.outcome is Outcome.OK for write in recorded.history.writes):
        raise NotKnown("no write was acknowledged")


def crash(recorded: Recorded) -> Iterable[str]:
    """No process ends unexpectedly, and no call raises an undocumented error."""
    return recorded.errors


def _transactional(
    check: Callable[[TransactionHistory], Iterator[str]],
) -> Check:
    """Make a check from one of the simulator's checks of transactions."""

    def judge_transactions(recorded: Recorded) -> Iterable[str]:
        history = recorded.transactions
        if not history.transactions:
            return ()
        if not history.final:
            raise NotKnown("the committed records were not read to the end")
        return check(history)

    judge_transactions.__name__ = f"transactions_{check.__name__}"
    return judge_transactions


def transactions_progress(recorded: Recorded) -> Iterator[str]:
    """If there are transactions, some are committed."""
    history = recorded.transactions
    if history.transactions and not any(
        transaction.outcome is Outcome.OK for transaction in history.transactions
    ):
        yield f"none of {len(history.transactions)} transactions was committed"


CHECKS: Final[tuple[Check, ...]] = (
    lost_write,
    duplicate,
    inconsistent_offsets,
    nonmonotonic_send,
    poll_skip,
    nonmonotonic_poll,
    aborted_read,
    read_above_commit,
    stale_read,
    denied_read,
    hole,
    unseen,
    group_skip,
    group_unseen,
    *map(_transactional, transaction_checks.CHECKS),
    transactions_progress,
    progress,
    crash,
)


def _require_last_read(recorded: Recorded) -> None:
    final = recorded.history.final
    missing = [p for p in range(recorded.partitions) if p not in final]
    if missing or not recorded.partitions:
        raise NotKnown(f"partitions {missing or 'of unknown number'} were not read to the end")


def _with_next(recorded: Recorded) -> Iterator[tuple[Read, int]]:
    """Each read, with the offset that its reader should have got."""
    following: dict[tuple[int, int], int] = {}
    for read in recorded.history.reads:
        key = (read.reader, read.partition)
        yield read, following.get(key, 0)
        following[key] = read.offset + 1


# ---- verdicts


def judge(recorded: Recorded, checks: Iterable[Check] = CHECKS) -> list[Judgement]:
    """Run all checks, in order."""
    return [judge_one(check.__name__, partial(check, recorded)) for check in checks]


def judge_one(name: str, check: Callable[[], Iterable[str]]) -> Judgement:
    """Run one check, which already has its history."""
    try:
        found = tuple(islice(check(), SHOWN_MAX))
    except NotKnown as reason:
        return Judgement(name, Verdict.UNKNOWN, (str(reason),))
    except Exception as error:  # noqa: BLE001 - a failed check proves nothing
        return Judgement(name, Verdict.UNKNOWN, (f"the check itself failed: {error!r}",))
    return Judgement(name, Verdict.INVALID if found else Verdict.VALID, found)


def overall(judgements: Iterable[Judgement]) -> Verdict:
    """Invalid if any verdict is, otherwise unknown if any is."""
    verdicts = {judgement.verdict for judgement in judgements}
    for worst in (Verdict.INVALID, Verdict.UNKNOWN):
        if worst in verdicts:
            return worst
    return Verdict.VALID if verdicts else Verdict.UNKNOWN
