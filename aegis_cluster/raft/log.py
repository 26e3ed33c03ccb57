"""The terms of all entries in the log, and the sizes of the newest ones.

The idea: terms change rarely, so they are stored as a short list of runs (first index, term). Sizes
matter only for entries that are being replicated, so only the newest are kept, as running totals.

The rule it protects: two entries with the same index and term are the same entry, and so are all
entries before them (log matching, Raft §5.3). So terms never fall along the log.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from typing import Final

from aegis_cluster.errors import invariant
from aegis_cluster.ids import NO_INDEX, LogIndex, Term

TAIL_ENTRIES_MIN: Final = 4096
"""The sizes of at least this many of the newest entries are kept, and of at most twice as many."""

UNKNOWN_TERM: Final = Term(0)
"""The term before the first entry, and that of a compacted entry whose term is not known."""


class RaftLog:
    """The terms of entries `first_index .. last_index` (none if last < first), and recent sizes."""

    def __init__(
        self,
        *,
        first_index: LogIndex = LogIndex(1),  # noqa: B008 - a NewType call is a constant
        last_index: LogIndex = NO_INDEX,
        term_runs: Sequence[tuple[LogIndex, Term]] = (),
        previous_term: Term = UNKNOWN_TERM,
    ) -> None:
        """Start with the log that storage found.

        term_runs: (first index of the run, term), in order, covering first_index..last_index.
        previous_term: term at first_index - 1, if known; a follower whose log ends there then needs
            no snapshot.
        """
        invariant(last_index >= first_index - 1, "log ends before it begins", last=last_index)
        self.first_index: LogIndex = first_index
        self.last_index: LogIndex = last_index
        self.previous_term: Term = previous_term
        self._run_starts: list[LogIndex] = [index for index, _ in term_runs]
        self._run_terms: list[Term] = [term for _, term in term_runs]
        self.last_term: Term = self._run_terms[-1] if self._run_terms else previous_term
        # _ends[i] = bytes of all entries from the tail's start through first_cached_index + i.
        self.first_cached_index: LogIndex = LogIndex(last_index + 1)
        self._ends: list[int] = []
        self._tail_base = 0
        self._check_runs()

    def _check_runs(self) -> None:
        if self.last_index < self.first_index:
            invariant(not self._run_starts, "an empty log has no terms")
            return
        invariant(bool(self._run_starts), "a log has terms")
        invariant(self._run_starts[0] <= self.first_index, "the first entry has a term")
        invariant(self._run_starts[-1] <= self.last_index, "a term begins inside the log")
        rising = all(a < b for a, b in zip(self._run_starts, self._run_starts[1:], strict=False))
        invariant(rising, "runs of terms are in order")
        rising = all(a < b for a, b in zip(self._run_terms, self._run_terms[1:], strict=False))
        invariant(rising, "terms only rise along the log", terms=self._run_terms)

    @property
    def term_runs(self) -> list[tuple[LogIndex, Term]]:
        """The (first index, term) of every run, in order."""
        return list(zip(self._run_starts, self._run_terms, strict=True))

    def term_at(self, index: LogIndex) -> Term:
        """Return the term of an entry, or of the index before the first one."""
        starts = self._run_starts
        if starts and starts[-1] <= index <= self.last_index:
            return self._run_terms[-1]
        if index == self.first_index - 1:
            return self.previous_term
        invariant(
            self.first_index <= index <= self.last_index,
            "no such entry",
            index=index,
            first=self.first_index,
            last=self.last_index,
        )
        return self._run_terms[bisect_right(starts, index) - 1]

    def can_follow(self, index: LogIndex) -> bool:
        """Whether an append may start right after `index`, because its term is known here."""
        if index == self.first_index - 1:
            return index == NO_INDEX or self.previous_term != UNKNOWN_TERM
        return self.first_index <= index <= self.last_index

    def matches(self, index: LogIndex, term: Term) -> bool:
        """Whether this log has that entry (the consistency check of Raft §5.3)."""
        if index == self.last_index >= self.first_index:
            return term == self.last_term
        return self.can_follow(index) and self.term_at(index) == term

    def is_newer_than(self, last_index: LogIndex, last_term: Term) -> bool:
        """Whether this log is newer, by last term and then by length (Raft §5.4.1)."""
        return (self.last_term, self.last_index) > (last_term, last_index)

    def last_with_term_at_most(self, term: Term, upto: LogIndex) -> LogIndex:
        """Return the last index, at most `upto`, whose term is at most `term`.

        If all entries up to `upto` have a higher term, this is first_index - 1 or lower.
        """
        run = bisect_right(self._run_terms, term) - 1
        if run < 0:
            return LogIndex(min(upto, self.first_index - 1))
        is_last = run + 1 == len(self._run_starts)
        end = self.last_index if is_last else LogIndex(self._run_starts[run + 1] - 1)
        return min(upto, end)

    def append(self, index: LogIndex, term: Term, size: int) -> None:
        """Add an entry at the end."""
        if index != self.last_index + 1 or term < self.last_term:
            invariant(index == self.last_index + 1, "an append leaves no gap", index=index)
            invariant(term >= self.last_term, "terms only rise along the log", term=term)
        if term != self.last_term or not self._run_starts:
            self._run_starts.append(index)
            self._run_terms.append(term)
            self.last_term = term
        self.last_index = index
        ends = self._ends
        ends.append((ends[-1] if ends else self._tail_base) + size)
        if len(ends) > 2 * TAIL_ENTRIES_MIN:
            self._trim_tail(TAIL_ENTRIES_MIN)

    def append_gap(self, index: LogIndex, term: Term) -> None:
        """Add entries of one term at the end, up to `index`. Their sizes are not known."""
        invariant(index > self.last_index, "a gap leads forward", index=index)
        self.append(LogIndex(self.last_index + 1), term, 0)
        self.last_index = index
        self._forget_tail()

    def _trim_tail(self, dropped: int) -> None:
        self._tail_base = self._ends[dropped - 1]
        del self._ends[:dropped]
        self.first_cached_index = LogIndex(self.first_cached_index + dropped)

    def truncate(self, from_index: LogIndex) -> None:
        """Remove the entries from `from_index` on."""
        invariant(
            self.first_index <= from_index <= self.last_index, "nothing to cut", at=from_index
        )
        self.last_index = LogIndex(from_index - 1)
        while self._run_starts and self._run_starts[-1] >= from_index:
            self._run_starts.pop()
            self._run_terms.pop()
        self.last_term = self._run_terms[-1] if self._run_terms else self.previous_term
        if from_index < self.first_cached_index:
            self._forget_tail()
        else:
            del self._ends[from_index - self.first_cached_index :]

    def _forget_tail(self) -> None:
        self.first_cached_index = LogIndex(self.last_index + 1)
        self._ends.clear()
        self._tail_base = 0

    def compact(self, upto: LogIndex) -> None:
        """Forget the entries up to and including `upto`."""
        if upto < self.first_index:
            return
        invariant(upto <= self.last_index, "only what is there can be compacted", upto=upto)
        self.previous_term = self.term_at(upto)
        while len(self._run_starts) > 1 and self._run_starts[1] <= upto + 1:
            del self._run_starts[0], self._run_terms[0]
        self.first_index = LogIndex(upto + 1)
        self._run_starts[0] = max(self._run_starts[0], self.first_index)
        if upto == self.last_index:
            self._run_starts.clear()
            self._run_terms.clear()
        if self.first_cached_index < self.first_index:
            self._trim_tail(self.first_index - self.first_cached_index)

    def reset(self, index: LogIndex, term: Term) -> None:
        """Replace the log by a snapshot up to and including `index`."""
        self.first_index = LogIndex(index + 1)
        self.last_index = index
        self.previous_term = self.last_term = term
        self._run_starts.clear()
        self._run_terms.clear()
        self._forget_tail()

    def bytes_between(self, after: LogIndex, upto: LogIndex) -> int:
        """Return the bytes of entries after + 1 .. upto, whose sizes must still be known."""
        return self._end_of(upto) - self._end_of(after)

    def _end_of(self, index: LogIndex) -> int:
        position = index - self.first_cached_index
        if position >= 0:
            return self._ends[position]
        invariant(position == -1, "size no longer known", index=index, tail=self.first_cached_index)
        return self._tail_base

    def fit(self, first: LogIndex, bytes_max: int) -> LogIndex:
        """Return the last index up to which entries fit `bytes_max`; first - 1 if none does."""
        limit = self._end_of(LogIndex(first - 1)) + bytes_max
        if not self._ends or self._ends[-1] <= limit:
            return self.last_index
        return LogIndex(self.first_cached_index + bisect_right(self._ends, limit) - 1)
