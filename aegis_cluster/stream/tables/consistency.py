"""Follows the consistent points of a task's feed, at which its tables may show their changes.

A consistent point is a transaction boundary at which no snapshot of the task's tables is under way.
The connector marks these points; see `cdc.consistency`. Any other topic is consistent after each
batch.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from fnmatch import fnmatchcase
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.limits import STREAM_MERGED_CHANGES_MAX
from aegis_cluster.stream.common.envelopes import ENVELOPES, Envelope
from aegis_cluster.stream.stores.state import NEVER
from aegis_cluster.stream.tables.logged import is_of_views
from aegis_cluster.stream.tables.specs import AwaitTable, CapturedTable, TableSpec
from aegis_cluster.wire.values import pack, unpack

if TYPE_CHECKING:
    from aegis_cluster.stream.stores.state import TaskState
    from aegis_cluster.stream.tables.rebuild import Rebuild
    from aegis_cluster.stream.topology import Topology

_KEY: Final = b"\xff\xffconsistency"
_COMMIT: Final = b"\xff\xffsource commit"


class ConsistencyTracker:
    """Whether the records that a task has processed add up to a state of their database."""

    def __init__(self, topology: Topology, topic: str, state: TaskState, rebuild: Rebuild) -> None:
        specs = [node.spec for node in topology.stateful(topic)]
        self._state = state
        self._rebuild = rebuild
        self.captured = [spec.table for spec in specs if isinstance(spec, CapturedTable)]
        self.tables = [*self.captured]
        """Patterns of the tables that have to be complete; none if nothing waits for a feed."""
        if any(isinstance(spec, AwaitTable) for spec in specs):
            readers = filter(None, (root.spec.reader for root in topology.roots(topic)))
            self.tables += [part for reader in readers for part in reader.parts]
        saved = unpack(state.get(_KEY) or pack([None, 0, False, False]))
        self.incomplete: list[str] | None = saved[0]
        """The tables that are being read at this point; None: the feed has not marked it."""
        self.unmarked_point: int = saved[1]
        """The offset of the last point that the connector has noted outside the records."""
        self.has_marks: bool = saved[2]
        self.is_in_snapshot: bool = saved[3]
        """Whether a snapshot is under way."""
        self.has_snapshot_rows = False
        self.is_settled = not any(isinstance(spec, TableSpec) for spec in specs)
        """Whether the steps have shown all that they have."""
        self.end: int | None = None
        """Where the feed ended when the task began; 0 once it is there; None: not asked yet.
        Other topics have `NEVER`, until a row fails and the end of upstream work is known."""
        self.is_postponed = False
        """Whether this point is passed over, since a later change may mend a row that fails."""
        self.filling: Collection[str] = ()
        """The steps that show nothing yet, because they are being backfilled."""
        self.read_to = self.awaited = 0
        """The offset after the last record; and the first one at which a point counts."""
        self.is_refused = False
        """Whether the topology does not fit the feed's table definitions, as in a migration."""
        self.has_more = False
        """Whether the worker has fetched records that follow the task's present ones."""
        self.is_merging = False
        """Whether this point is passed over for that reason."""
        self.receiving: set[int] = set()
        """The inputs of a view that have got only a part of another task's changes, by node."""
        self._has_views = bool(topology.views)
        self.commit: list[Any] | None = unpack(state.get(_COMMIT) or pack(None))
        """For views, the position, transaction and time of the last change before a point."""
        # Tables may lag behind their source unless a stream joins them. `is_of_views` finds the
        # views, and the steps that store or send their input.
        self._merges = topology.may_lag and any(
            is_of_views(topology, node) for node in topology.stateful(topic)
        )
        """Whether it passes over points while records wait. A view takes about as long for one
        transaction as for a thousand."""
        self._last_point = 0
        self._named = [*self.tables]
        self.ceiling = NEVER
        """The watermark that may not be passed while records wait for a snapshot."""

    @property
    def is_at_point(self) -> bool:
        """Whether the steps may show their changes."""
        # A rebuild, which computes the tables again, may hold all results back.
        return self.is_at_consistent_point and not self._rebuild.holds_steps

    @property
    def is_at_consistent_point(self) -> bool:
        """Whether the task is at a consistent point."""
        if self.is_postponed or self.is_merging or self.is_refused or self.receiving:
            return False
        if not self.tables:
            return True
        if self.incomplete is None or self.read_to < self.awaited:
            return False
        return not any(name == "*" or is_among(name, self.tables) for name in self.incomplete)

    def take(self, values: Sequence[Any], end: int) -> None:
        """Note the next records of the feed.

        values: for each record, an `Envelope`, None for a tombstone, or a decoding error.
        end: the offset after them.
        """
        changes = [value for value in values if type(value) in ENVELOPES]
        self.is_settled = self.is_postponed = self.is_merging = False
        self.read_to = end
        # "r" is Debezium's operation for a row of a snapshot.
        self.has_snapshot_rows = "r" in map(attrgetter("op"), changes)
        if changes:
            self.incomplete = _mark_of(changes[-1])
        if end == self.unmarked_point:
            self.incomplete = []
        if self.incomplete is not None:
            self.is_in_snapshot = not self.is_at_consistent_point
            self.has_marks = True
        else:  # a connector of a release up to 0.3 never says that its snapshot has ended
            self.is_in_snapshot = self.has_snapshot_rows or (self.is_in_snapshot and self.has_marks)
        if changes and self._has_views and self.incomplete is not None:
            self.commit = _commit_of(changes[-1])

    def merge(self, end: int) -> None:
        """Decide whether to pass over the point after the next records.

        end: the offset after them.
        """
        self.is_merging = False
        if self._merges and self.has_more and end < self._last_point + STREAM_MERGED_CHANGES_MAX:
            self.is_merging = True
        elif self.is_at_consistent_point:
            self._last_point = end

    def note(self, offset: int) -> bool:
        """Note that the feed is consistent here, though no change says so. Returns whether that is
        new."""
        is_new = (self.unmarked_point, self.incomplete) != (offset, [])
        self.unmarked_point = offset
        self.take((), offset)
        return is_new

    def forget(self) -> None:
        """Note that the task goes on at another offset."""
        self.incomplete = None
        self.unmarked_point = 0
        self.is_in_snapshot = False
        self.is_settled = False

    def expect(self, offset: int, position: int, tables: Iterable[str]) -> None:
        """Follow a new version of the feed's table definitions.

        offset: see `awaited`.
        position: the task's.
        tables: those that it reads now.
        """
        if self.tables:
            self.tables = [*dict.fromkeys((*self._named, *tables))]
            self.awaited = offset
            self.read_to = position
            self.is_settled = False
            if self.incomplete is not None:
                self.is_in_snapshot = not self.is_at_consistent_point

    def flush(self) -> None:
        if self.tables:
            saved = [self.incomplete, self.unmarked_point, self.has_marks, self.is_in_snapshot]
            self._state.put(_KEY, pack(saved))
        if self.commit is not None:
            self._state.put(_COMMIT, pack(self.commit))


def was_at_consistent_point(state: TaskState) -> bool:
    """Whether a task's last commit was at a consistent point of its feed, if it waits for one."""
    incomplete, _, _, is_reading = unpack(state.get(_KEY) or pack([[], 0, False, False]))
    return incomplete is not None and not is_reading


def last_point(values: Sequence[Any]) -> int:
    """Return the number of records before the last point that is marked among them, or 0."""
    end = len(values)
    for index in reversed(range(end)):
        if type(values[index]) in ENVELOPES:
            if _mark_of(values[index]) is not None:
                return end
            end = index
    return 0


def _commit_of(change: Envelope) -> list[Any]:
    source = change.source
    return [source.lsn, source.sequence, source.transaction_id, source.ts_ms]


def _mark_of(change: Envelope) -> list[str] | None:
    tables = change.incomplete
    return [*map(str, tables)] if type(tables) is list else None


def is_among(full_name: str, patterns: Collection[str]) -> bool:
    """Whether a table may be meant by one of these names, in any case and with any schema."""
    names = full_name.lower(), full_name.lower().split(".", 1)[-1]
    return any(n == p.lower() or fnmatchcase(n, p.lower()) for n in names for p in patterns)
