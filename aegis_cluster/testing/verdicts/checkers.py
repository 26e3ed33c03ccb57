"""Checks a history and the logs of replicas, without knowledge of how the cluster works.

The idea: each promise is a short function over plain data, so it can be tested with a history
written by hand. A check returns a sentence for each violation.

Names follow Jepsen's: lost-write, duplicate, inconsistent-offsets, G1a, poll-skip,
nonmonotonic-poll, nonmonotonic-send.

A history's `starts` are the log start offsets, and `expires` says whether retention is on.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Final

from aegis_cluster.testing.verdicts.history import Outcome

if TYPE_CHECKING:
    from aegis_cluster.testing.verdicts.history import History, Watermark, Write


def check_history(history: History) -> list[str]:
    """Run all checks of what clients can see."""
    return [f"{check.__name__}: {problem}" for check in CHECKS for problem in check(history)]


def _observed(history: History) -> Iterator[tuple[int, int, bytes, str]]:
    """(partition, offset, value, source) for each report that a value is at an offset."""
    for write in history.writes:
        if write.outcome is Outcome.OK and write.base_offset >= 0:
            for index, value in enumerate(write.values):
                who = f"the acknowledgement to producer {write.producer}"
                yield write.partition, write.base_offset + index, value, who
    for read in history.reads:
        yield read.partition, read.offset, read.value, f"reader {read.reader}"
    for partition, records in history.final.items():
        for offset, value in records:
            yield partition, offset, value, "the last read"


def inconsistent_offsets(history: History) -> Iterator[str]:
    """An offset has the same value in all reports."""
    known: dict[tuple[int, int], tuple[bytes, str]] = {}
    for partition, offset, value, who in _observed(history):
        first = known.setdefault((partition, offset), (value, who))
        if first[0] != value:
            yield f"{partition}@{offset} is {first[0]!r} for {first[1]} and {value!r} for {who}"


def duplicate(history: History) -> Iterator[str]:
    """No value is at two offsets."""
    known: dict[bytes, tuple[int, int]] = {}
    for partition, offset, value, who in _observed(history):
        position = known.setdefault(value, (partition, offset))
        if position != (partition, offset):
            yield f"{value!r} stands at {position} and, for {who}, at {(partition, offset)}"


def lost_write(history: History) -> Iterator[str]:
    """Every value that was acknowledged or read is there in the last read."""
    for partition in history.final:
        there = dict(history.final[partition])
        start = history.starts.get(partition, 0)
        for other, offset, value, who in _observed(history):
            if other == partition and offset >= start and there.get(offset) != value:
                yield f"{value!r} at {partition}@{offset}, known from {who}, is not there any more"
        if start:
            continue  # a value without an offset may have been deleted by retention
        stored = set(there.values())
        for write in history.writes:
            if write.partition == partition and write.outcome is Outcome.OK:
                for value in write.values:
                    if write.base_offset < 0 and value not in stored:
                        yield f"{value!r} was stored in partition {partition} and is not there"


def aborted_read(history: History) -> Iterator[str]:
    """No refused value is ever read (G1a), and no value that nobody wrote."""
    outcomes = {value: write for write in history.writes for value in write.values}
    for partition, offset, value, who in _observed(history):
        write = outcomes.get(value)
        if write is None or write.partition != partition:
            yield f"{value!r} at {partition}@{offset} was never written there, says {who}"
        elif write.outcome is Outcome.REFUSED:
            yield f"{value!r} at {partition}@{offset} was refused ({write.reason}), says {who}"


def nonmonotonic_send(history: History) -> Iterator[str]:
    """The records of a producer are in the order in which it sent them."""
    order = {
        value: (write.producer, number, index)
        for number, write in enumerate(history.writes)
        for index, value in enumerate(write.values)
    }
    for partition, records in history.final.items():
        last: dict[int, tuple[int, int]] = {}
        for offset, value in records:
            if value not in order:
                continue  # `aborted_read` reports it
            producer, number, index = order[value]
            if (number, index) <= last.get(producer, (-1, -1)):
                yield f"{value!r} at {partition}@{offset} stands behind what was sent after it"
            last[producer] = (number, index)


def lease_fenced(history: History) -> Iterator[str]:
    """After the first batch of a newer holder of a lease, there is none of an older one."""
    if not history.tokens:
        return
    token_of = {
        value: history.tokens[write.producer]
        for write in history.writes
        if write.producer in history.tokens
        for value in write.values
    }
    for partition, records in history.final.items():
        newest = 0
        for offset, value in records:
            token = token_of.get(value, newest)
            if token < newest:
                yield f"{value!r} at {partition}@{offset} has token {token}, behind {newest}"
            newest = max(newest, token)


def torn_batch(history: History) -> Iterator[str]:
    """A batch is stored whole or not at all. One that retention has deleted does not count: that
    may have happened while the last reader was in the middle of it."""
    stored = {
        partition: {
            value for offset, value in records if offset >= history.starts.get(partition, 0)
        }
        for partition, records in history.final.items()
    }
    for write in history.writes:
        if write.partition in stored:
            count = sum(value in stored[write.partition] for value in write.values)
            if 0 < count < len(write.values):
                yield f"{count} of {len(write.values)} records of {write.values!r} are there"


def poll_skip(history: History) -> Iterator[str]:
    """A reader gets every offset in order, except those before the present log start."""
    last: dict[tuple[int, int], int] = {}
    # After a read before the log start, a reader goes on at that start.
    onward = {(gone.reader, gone.partition, gone.offset): gone.start for gone in history.gone}
    for read in history.reads:
        key = (read.reader, read.partition)
        wanted = last.get(key, -1) + 1
        while read.offset > wanted and (*key, wanted) in onward:
            wanted = onward[*key, wanted]
        if read.offset != wanted:
            yield f"reader {read.reader} got {read.partition}@{read.offset}, not @{wanted}"
        last[key] = read.offset


def denied_read(history: History) -> Iterator[str]:
    """No reader gets an out-of-range error for an existing offset."""
    yield from history.denied
    for gone in history.gone:
        if not history.expires or gone.start <= gone.offset:
            before = f"{gone.partition}@{gone.offset}"
            yield f"reader {gone.reader} was sent from {before} to @{gone.start}"


def hole(history: History) -> Iterator[str]:
    """There are no gaps between offsets."""
    for partition, records in history.final.items():
        start = history.starts.get(partition, 0)
        for (before, _), (after, _) in pairwise(records):
            if after != before + 1 and before >= start:
                yield f"partition {partition} goes from offset {before} to {after}"


def stale_read(history: History) -> Iterator[str]:
    """A requested high watermark covers everything that was known before the request."""
    observations: defaultdict[int, list[tuple[int, int]]] = defaultdict(list)
    for write in history.writes:
        if write.outcome is Outcome.OK:
            end = write.base_offset + len(write.values)
            observations[write.partition].append((write.ended_us, end))
    for read in history.reads:
        observations[read.partition].append((read.at_us, read.offset + 1))
    asked = [mark for mark in history.watermarks if mark.linearizable]
    for mark in asked:
        observations[mark.partition].append((mark.at_us, mark.offset))
    for mark in asked:
        known = max(
            (end for at, end in observations[mark.partition] if at < mark.invoked_us), default=0
        )
        if mark.offset < known:
            yield _stale(mark, known)


def start_goes_back(history: History) -> Iterator[str]:
    """A requested log start is not lower than one that was known before the request."""
    asked = [mark for mark in history.watermarks if mark.linearizable and history.expires]
    for mark in asked:
        before = [
            m.start for m in asked if m.partition == mark.partition and m.at_us < mark.invoked_us
        ]
        if mark.start < max(before, default=0):
            yield f"partition {mark.partition} begins at {mark.start}, and began at {max(before)}"


def _stale(mark: Watermark, known: int) -> str:
    return (
        f"partition {mark.partition} was said to end at {mark.offset} when asked at"
        f" {mark.invoked_us} us, and {known} was known before"
    )


CHECKS: Final[tuple[Callable[[History], Iterator[str]], ...]] = (
    inconsistent_offsets,
    duplicate,
    lost_write,
    aborted_read,
    nonmonotonic_send,
    lease_fenced,
    torn_batch,
    poll_skip,
    denied_read,
    hole,
    stale_read,
    start_goes_back,
)


def check_logs(logs: Mapping[str, Sequence[tuple[int, int, bytes]]]) -> list[str]:
    """Check log matching (Raft §5.3).

    logs: (index, term, bytes of the entry) of all entries, by replica.

    If two logs have an entry with the same index and term, all entries up to there that both have
    are the same bytes.
    """
    problems: list[str] = []
    names = sorted(logs)
    for index, first in enumerate(names):
        for other in names[index + 1 :]:
            problems += _compare(first, logs[first], other, logs[other])
    return problems


def _compare(
    first: str,
    ours: Sequence[tuple[int, int, bytes]],
    other: str,
    theirs: Sequence[tuple[int, int, bytes]],
) -> Iterator[str]:
    by_index = {index: (term, frame) for index, term, frame in theirs}
    both = [(i, t, f, *by_index[i]) for i, t, f in ours if i in by_index]
    matched = max((i for i, t, _, u, _ in both if t == u), default=0)
    for index, term, frame, other_term, other_frame in both:
        if index <= matched and (term != other_term or frame != other_frame):
            yield f"log matching: {first} and {other} differ at index {index}"


def settled(writes: Sequence[Write]) -> bool:
    """Whether every write has an outcome."""
    return all(write.outcome is not Outcome.OPEN for write in writes)
