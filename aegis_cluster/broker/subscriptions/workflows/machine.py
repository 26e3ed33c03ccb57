"""Decides on the histories, signals and children of workflows. It does no I/O.

It adds no state to a task's life, but reads that from `TaskMachine`, whose effects it extends.

The rules it protects: a history is kept until its task has ended and no parent keeps it, and then
for as long as a result. An entry commits together with the notes that it causes. A parent hears of
every end of its children, and they hear of its own.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from aegis_cluster.broker.subscriptions.tasks.machine import UNFINISHED
from aegis_cluster.broker.subscriptions.tasks.table import ROW_BYTES
from aegis_cluster.broker.subscriptions.workflows.table import Timer, Workflow
from aegis_cluster.errors import (
    CorruptRecord,
    LockLost,
    MessageTooLarge,
    Misuse,
    NotReady,
    Throttled,
)
from aegis_cluster.limits import (
    TASK_KEPT_MS_MAX,
    TASK_RESULT_MS_DEFAULT,
    TASKS_AT_ONCE_MAX,
    WORKFLOW_BYTES_MAX,
    WORKFLOW_ENTRIES_MAX,
    WORKFLOWS_MAX,
)
from aegis_cluster.wire.messages.tasks import (
    State,
    history_key,
    is_position_key,
    key_at,
    key_named,
    position_in,
)
from aegis_cluster.wire.messages.workflows import (
    CANCEL_SIGNAL,
    ENTRY,
    NEWS,
    Address,
    Adopt,
    Enqueue,
    Entry,
    EntryKind,
    EntryState,
    Mail,
    Parent,
    Release,
    Report,
    Stamp,
    StoredEntry,
    too_long,
)
from aegis_cluster.wire.task_records import Failure, HistoryRecord, Outcome, Placement, Slot

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from aegis_cluster.broker.subscriptions.tasks.lookup import Lookup
    from aegis_cluster.broker.subscriptions.tasks.machine import TaskMachine, TaskSnapshot
    from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
    from aegis_cluster.broker.subscriptions.workflows.agenda import TimerClock
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.tasks import TaskRow
    from aegis_cluster.wire.messages.workflows import HeldTask, HistoryWrite, Note
    from aegis_cluster.wire.task_records import TaskRecord

SIGNALS_SHARE: Final = 0.9
"""Signals may fill so much of a history, so that the workflow can still end."""
SIGNAL_IDS_KEPT: Final = 1_000
"""A workflow that has continued still recognises the repeats of so many received signals."""
TOO_LARGE: Final = "The history of the task did not fit the reply of its disk."
_ENCODE: Final = msgspec.msgpack.Encoder().encode


class Incomplete(NotReady):
    """The lookup had no space for the data of a workflow, so nothing was decided about it."""


def keys_for(key: str, workflow: Workflow | None) -> list[str]:
    """Return the keys whose records a decision about one workflow reads."""
    return [key, history_key(key), *([workflow.task_key] if workflow else [])]


class WorkflowMachine:
    """Makes one decision about the workflows of a topic.

    is_deleted: whether the topic with this first log is gone.
    """

    def __init__(
        self,
        table: TaskTable,
        tasks: TaskMachine,
        lookup: Lookup,
        clock: TimerClock,
        is_deleted: Callable[[LogId], bool],
    ) -> None:
        self._table = table
        self._tasks = tasks
        self._lookup = lookup
        self._clock = clock
        self._is_deleted = is_deleted
        self._now_ms = tasks.now_ms
        self.time_ms = tasks.now_ms + clock.skipped_ms
        """The time of new entries."""
        self.skipped_ms = clock.jumps_since(0)
        self.effects = tasks.effects
        self.unclear: list[str] = []
        """The workflows that need a review once the effects are applied."""

    def _get(self, key: str) -> Workflow | None:
        changed = self.effects.workflows
        return changed[key] if key in changed else self._table.workflows.get(key)

    def _put(self, workflow: Workflow) -> None:
        self.effects.workflows[workflow.key] = workflow

    def _new(self, key: str) -> Workflow:
        """Return a workflow for a task that has none. Raises `Throttled`."""
        if len(self._table.workflows) >= WORKFLOWS_MAX:
            raise Throttled(f"{self._table.topic} has {WORKFLOWS_MAX:,} unfinished workflows.")
        return Workflow(key, position_in(key))

    def _address_of(self, workflow: Workflow) -> Address:
        return Address(self._table.topic, self._table.ownership.log, workflow.key)

    # ---- histories

    def history(self, key: str) -> list[StoredEntry]:
        """Return the entries that were stored before this decision. Raises as `_records`."""
        clock = self._clock
        return [
            StoredEntry(
                record.entry or b"",
                record.written_ms,
                clock.left_ms(Timer(record.written_ms, record.timer_ms)),
                clock.jumps_since(record.written_ms),
            )
            for record in self._records(key)
        ]

    def _records(self, key: str) -> list[HistoryRecord]:
        """Return a whole history. Raises `Incomplete`, and `CorruptRecord` if it has gaps."""
        rows = sorted(self._lookup.rows_of(history_key(key)), key=lambda row: row.slot)
        records = [HistoryRecord.of(row) for row in rows]
        workflow = self._table.workflows.get(key)
        is_kept = workflow is not None and workflow.has_history
        count = workflow.entries if workflow is not None and is_kept else len(records)
        del records[count:]
        if [record.number for record in records] != list(range(count)):
            if not is_kept:  # they are being forgotten
                return []
            raise CorruptRecord(
                f"The cluster has lost some of the {count:,} entries in the history of this task,"
                " so it could repeat finished steps. Restore a backup, or cancel the task."
            )
        if any(record.entry is None for record in records):
            raise Incomplete(TOO_LARGE)
        return records

    def _entries(self, key: str) -> list[Entry]:
        return [ENTRY.decode(record.entry or b"") for record in self._records(key)]

    def _keep_history(self, workflow: Workflow) -> None:
        """Begin to keep a history. After a reset, that is what remains of the earlier one."""
        if workflow.has_history:
            return
        records = self._records(workflow.key)
        entries = self._entries(workflow.key)
        self._rewrite(records, TASK_KEPT_MS_MAX)
        workflow.has_history = True
        workflow.entries = len(records)
        workflow.size = sum(ROW_BYTES + len(record.entry or b"") for record in records)
        workflow.news = sum(entry.kind in NEWS for entry in entries)
        workflow.cleans_up = any(map(Stamp.of, entries))
        self._adopt(workflow, entries)

    def _rewrite(self, records: Iterable[HistoryRecord], keep_ms: int) -> None:
        self.effects.records += [
            replace(record, time_ms=self._now_ms, keep_ms=keep_ms) for record in records
        ]

    def _append(self, workflow: Workflow, entry: Entry, data: bytes, time_ms: int = 0) -> None:
        kept = (history_key(workflow.key), self._now_ms, TASK_KEPT_MS_MAX)
        times = (time_ms or self.time_ms, entry.timer_ms or 0)
        self.effects.records.append(HistoryRecord(*kept, workflow.entries, data, *times))
        workflow.entries += 1
        workflow.size += ROW_BYTES + len(data)
        workflow.news += entry.kind in NEWS
        self._put(workflow)

    @staticmethod
    def _fits(workflow: Workflow, added: Sequence[bytes], share: float = 1.0) -> bool:
        size = workflow.size + ROW_BYTES * len(added) + sum(map(len, added))
        entries = workflow.entries + len(added)
        return entries <= share * WORKFLOW_ENTRIES_MAX and size <= share * WORKFLOW_BYTES_MAX

    # ---- workers

    def open(self, task: HeldTask, *, begins: bool, cleans_up: bool = False) -> Workflow:
        """Keep the history of a task that a worker holds. Raises as `_records` and `_new`."""
        self._records(task.key)
        position = (task.log, task.offset)
        workflow = self._get(task.key) or self._new(task.key)
        if self._table.workflows.key_of(key_at(*position)) not in (None, task.key):
            raise Misuse("The task has another ID than its worker says.")
        self._keep_history(workflow)
        if workflow.position != position:
            workflow.position = position
            self._keep_name(workflow)
        workflow.has_begun |= begins
        workflow.cleans_up = cleans_up if begins else workflow.cleans_up
        workflow.end_suspension()
        workflow.timer = None  # its worker lets it expire from now on
        if workflow != self._table.workflows.get(task.key):
            self._put(workflow)
        if workflow.ending is not None:
            self.unclear.append(workflow.key)
        return workflow

    def record(self, write: HistoryWrite) -> Workflow:
        """Store a write of the worker that holds the task, unless it is a repeat.

        Raises `LockLost` and `MessageTooLarge`. One that continues the run raises as `_records`.
        """
        workflow = self._get(write.task.key)
        if workflow is None or workflow.position != write.task[1:3] or not workflow.has_history:
            raise LockLost("The task has ended.")
        is_repeat = write.writer == workflow.writer and write.number <= workflow.written
        if is_repeat or not write.entries:
            return workflow
        encoded = [_ENCODE(entry) for entry in write.entries]
        if write.continues:
            self._begin_again(workflow)
        elif not self._fits(workflow, encoded):
            raise MessageTooLarge(too_long(workflow.entries, workflow.size))
        workflow.writer = write.writer
        workflow.written = write.number
        for entry, data in zip(write.entries, encoded, strict=True):
            self._append(workflow, entry, data)
            if entry.kind is EntryKind.KEEP:
                self._adopt(workflow, [entry])
        if write.mail:
            self._post(workflow, write)
        return workflow

    def _begin_again(self, workflow: Workflow) -> None:
        """Empty a history, but for its unreceived signals and the IDs of the latest others."""
        records = self._records(workflow.key)
        entries = self._entries(workflow.key)
        self._release(workflow, entries, cancels=False)
        received = {(entry.name, entry.signal) for entry in entries if entry.kind is EntryKind.WAIT}
        waiting = []
        known = []
        for entry, record in zip(entries, records, strict=True):
            if entry.kind is not EntryKind.SIGNAL:
                continue
            if entry.state is EntryState.DONE and (entry.name, entry.signal) not in received:
                waiting.append((entry, record))
            else:
                known.append((replace(entry, state=EntryState.ABANDONED, value=b""), record))
        workflow.entries = workflow.size = workflow.news = 0
        for entry, record in (*known[-SIGNAL_IDS_KEPT:], *waiting):
            self._append(workflow, entry, _ENCODE(entry), record.written_ms)
        self._rewrite([replace(old, entry=b"") for old in records[workflow.entries + 1 :]], 1)

    def _release(self, workflow: Workflow, entries: Sequence[Entry], *, cancels: bool) -> None:
        children = dict.fromkeys(_children_in(entries, EntryKind.SPAWN, EntryKind.KEEP))
        for topic, log, keys in _by_topic(children):
            release = Release(keys, self._address_of(workflow), cancels)
            self.effects.mail.append(Mail(topic, log, release))

    def _post(self, workflow: Workflow, write: HistoryWrite) -> None:
        spawned = set(_children_in(write.entries, EntryKind.SPAWN))
        parent = Parent(self._address_of(workflow), joins=True)
        for mail in write.mail:
            if isinstance(note := mail.note, Enqueue):
                is_child = (mail.topic, mail.log, key_named(note.task.name)) in spawned
                note.parent = parent if is_child else None
            self.effects.mail.append(mail)

    def _adopt(self, workflow: Workflow, entries: Sequence[Entry]) -> None:
        for kind in (EntryKind.SPAWN, EntryKind.KEEP):
            parent = Parent(self._address_of(workflow), joins=kind is EntryKind.SPAWN)
            for topic, log, keys in _by_topic(_children_in(entries, kind)):
                self.effects.mail.append(Mail(topic, log, Adopt(keys, parent)))

    # ---- restoring

    def restore_rows(self, key: str, task_key: str, rows: Sequence[TaskRow]) -> None:
        """Store what a backup has of a task, for long enough to finish the restore."""
        if (known := self._get(key)) is not None and known.has_history:
            return
        kept = (self._now_ms, TASK_RESULT_MS_DEFAULT)
        if key != task_key and known is None:
            self.effects.records.append(Placement(key, *kept, task_key))
        for row in rows:
            if row.slot != Slot.OUTCOME:
                record: TaskRecord = replace(HistoryRecord.of(row), key=history_key(key))
            else:
                ran = (row.attempt, row.worker, row.started_ms, row.data)
                record = Outcome(task_key, self._now_ms, kept[1], State(row.state), *ran)
            keep_ms = row.keep_ms if row.state == State.FAILED else kept[1]
            self.effects.records.append(replace(record, time_ms=kept[0], keep_ms=keep_ms))

    def restore(self, key: str, task_key: str, entries: int) -> None:
        """Let a restored history live. Raises `Misuse`, and as `_records` and `_new`."""
        workflow = self._get(key) or self._new(key)
        workflow.position = position_in(task_key)
        self._keep_history(workflow)
        if workflow.entries < entries:
            raise Misuse(f"A task of {self._table.topic} was used during its restore. Begin anew.")
        workflow.has_begun = any(
            entry.kind not in (*NEWS, EntryKind.KEEP) for entry in self._entries(key)
        )
        self._keep_name(workflow)
        self._put(workflow)
        self.unclear.append(key)

    # ---- signals and notes

    def signal(self, key: str, task_key: str, entry: Entry) -> bool:
        """Store a signal, unless its task has ended. Returns whether the history has it.

        task_key: see `Workflow.task_key`.

        Raises `MessageTooLarge`, and as `_records` and `_new`.
        """
        known = (other for other in self._entries(key) if other.kind is EntryKind.SIGNAL)
        if any((other.name, other.signal) == (entry.name, entry.signal) for other in known):
            return True
        if self._tasks.status(task_key).state not in (*UNFINISHED, State.FAILED, State.PLACED):
            return False
        workflow = self._get(key) or self._new(key)
        self._keep_history(workflow)
        data = _ENCODE(entry)
        if not self._fits(workflow, [data], SIGNALS_SHARE):
            raise MessageTooLarge(
                f"The signal is refused, because it would fill more than {SIGNALS_SHARE:.0%} of the"
                f" task's history. {too_long(workflow.entries, workflow.size)}"
            )
        self._append(workflow, entry, data)
        if workflow.suspension is not None:  # newer code may wait for other signals than it did
            self._wake(workflow)
        self.unclear.append(key)
        return True

    def ask_to_cancel(self, task_key: str) -> bool | None:
        """Let an unfinished workflow clean up before it is cancelled. Returns whether that is news
        to it; None if it cannot."""
        key = self._table.workflows.key_of(task_key)
        workflow = None if key is None else self._get(key)
        if workflow is None or not self._can_clean_up(workflow):
            return None
        is_new = not workflow.is_cancelling
        self._signal_cancellation(workflow)
        return is_new

    def _can_clean_up(self, workflow: Workflow) -> bool:
        is_ready = workflow.cleans_up and workflow.has_begun and workflow.has_history
        return is_ready and self._tasks.is_unfinished(workflow.task_key)

    def _signal_cancellation(self, workflow: Workflow) -> None:
        if not workflow.is_cancelling:
            workflow.is_cancelling = True
            entry = Entry(EntryKind.SIGNAL, CANCEL_SIGNAL, signal="cancel")
            self._append(workflow, entry, _ENCODE(entry))
            if workflow.suspension is not None:
                self._wake(workflow)

    def _wake(self, workflow: Workflow) -> None:
        workflow.timer = Timer(0, 0)

    def receive(self, notes: Sequence[Note]) -> None:
        """Act on notes. The records of `keys_for_enqueue` have to be looked up.

        Raises `Throttled`.
        """
        enqueued = [note for note in notes if isinstance(note, Enqueue)]
        tasks = [note.task for note in enqueued]
        self._tasks.enqueue(tasks, [note.schedule for note in enqueued])
        for note in notes:
            match note:
                case Enqueue(parent=Parent() as parent):
                    child = self._add_parent(key_named(note.task.name), parent)
                    if note.task.expires_in_ms < TASK_KEPT_MS_MAX and not child.has_begun:
                        child.timer = child.timer or self._clock.start(note.task.expires_in_ms)
                case Adopt():
                    for key in note.keys:
                        self._add_parent(key, note.parent)
                case Release():
                    for key in note.keys:
                        self._remove_parent(key, note.parent, cancels=note.cancels)
                case Report():
                    self._take_report(note.key, note.entry)

    def _add_parent(self, key: str, parent: Parent) -> Workflow:
        # Refusing it at the limit would hold up the notes behind it, which end other workflows.
        child = self._get(key) or Workflow(key, position_in(key))
        if parent not in child.parents:
            child.parents += (parent,)
            if child.ending is not None:  # so that this parent hears of it too
                child.ending = (child.ending[0], -1)
        self._put(child)
        self.unclear.append(key)
        return child

    def _remove_parent(self, key: str, address: Address, *, cancels: bool) -> None:
        if (child := self._get(key)) is None:
            return
        had_spawned = Parent(address, joins=True) in child.parents
        child.parents = tuple([parent for parent in child.parents if parent.address != address])
        is_wanted = any(parent.joins for parent in child.parents)
        if cancels and had_spawned and not is_wanted:
            if self._can_clean_up(child):
                self._signal_cancellation(child)
            else:
                child.must_cancel = True
        self._put(child)
        self.unclear.append(key)

    def _take_report(self, key: str, entry: Entry) -> None:
        parent = self._get(key)
        if parent is None or not parent.has_history:
            return
        if entry.value and not self._fits(parent, [_ENCODE(entry)]):
            why = f"Its outcome does not fit its parent. {too_long(parent.entries, parent.size)}"
            entry = replace(entry, name=State.UNKNOWN.value, value=Failure(why).encode())
        self._append(parent, entry, _ENCODE(entry))
        if parent.suspension is None or not (awaited := parent.suspension.awaited).children:
            return
        if entry.name == State.SUCCEEDED and awaited.children > 1:
            awaited.children -= 1
        elif entry.name != State.WAITING:
            self._wake(parent)

    # ---- ends

    def review(self, key: str) -> None:
        """Draw the conclusions from the state of a workflow's task.

        Raises `Incomplete` and `Throttled`.
        """
        if (workflow := self._get(key)) is None:
            return
        if (records := self._lookup.records_of(workflow.task_key)) is None:
            self.unclear.append(key)  # it has got its position during the lookup
            return
        self._tasks.end_if_removed(workflow.task_key)
        status = self._tasks.status(workflow.task_key)
        outcome = status.implied if isinstance(status.implied, Outcome) else records.outcome
        if outcome is not None and outcome.state is not status.state:
            outcome = None
        if outcome is None and status.state is State.SUCCEEDED:  # a parent needs the result
            status = status._replace(state=State.EXPIRED)
        if outcome is not None and outcome.data is None:
            raise Incomplete(TOO_LARGE)
        entries = self._entries_at_end(workflow, status)
        workflow.parents = tuple(
            [parent for parent in workflow.parents if not self._is_deleted(parent.address.log)]
        )
        if status.state is State.PLACED:
            self._follow(workflow, status.implied or records.placement)
        elif status.state in UNFINISHED:
            self._go_on(workflow, entries)
        else:
            self._end(workflow, status, outcome, entries)
        if key not in self.effects.workflows and workflow != self._table.workflows.get(key):
            self._put(workflow)

    def _entries_at_end(self, workflow: Workflow, status: TaskSnapshot) -> list[HistoryRecord]:
        """Return the history of a workflow that has ended now, or had before a reset."""
        is_final = status.state not in (*UNFINISHED, State.PLACED, State.FAILED)
        if not (workflow.has_history and (is_final or workflow.has_ended)):
            return []
        rows = self._lookup.rows_of(history_key(workflow.key))
        if any(row.data is None for row in rows):
            raise Incomplete(TOO_LARGE)
        # Unlike `_records`, this takes what is left of a damaged history.
        records = (HistoryRecord.of(row) for row in sorted(rows, key=lambda row: row.slot))
        return [record for record in records if record.number < workflow.entries]

    def _follow(self, workflow: Workflow, placement: object) -> None:
        assert isinstance(placement, Placement)
        workflow.position = position_in(placement.target)
        if workflow.position is None:  # an alias, whose task has a life of its own
            self._report(workflow, State.UNKNOWN, Failure("Its ID is another task's.").encode())
            self.effects.workflows[workflow.key] = None
        else:
            self._keep_name(workflow)
            self.unclear.append(workflow.key)

    def _keep_name(self, workflow: Workflow, keep_ms: int = TASK_KEPT_MS_MAX) -> None:
        if workflow.position is not None and not is_position_key(workflow.key):
            placement = Placement(workflow.key, self._now_ms, keep_ms, workflow.task_key)
            self.effects.records.append(placement)

    def _go_on(self, workflow: Workflow, records: Sequence[HistoryRecord]) -> None:
        self._adopt(workflow, [ENTRY.decode(record.entry or b"") for record in records])
        if workflow.ending is not None:  # a retry by hand, or a reset
            workflow.ending = None
            workflow.timer = workflow.timer if workflow.suspension else None
            self._report(workflow, State.WAITING)
        timer = workflow.timer
        if workflow.must_cancel:
            self._tasks.end(workflow.task_key, State.CANCELLED)
            workflow.must_cancel = False
        elif timer and not workflow.suspension and not self._clock.left_ms(timer):
            self._tasks.end(workflow.task_key, State.EXPIRED)
            workflow.timer = None

    def _end(
        self,
        workflow: Workflow,
        status: TaskSnapshot,
        outcome: Outcome | None,
        records: Sequence[HistoryRecord],
    ) -> None:
        state = status.state
        workflow.end_suspension()
        workflow.timer = None
        workflow.must_cancel = False
        is_new = workflow.ending != (state.value, status.attempts)
        if is_new:
            workflow.ending = (state.value, status.attempts)
            self._report(workflow, state, (outcome and outcome.data) or b"")
        if state is State.FAILED:  # it may be retried, until its failure is forgotten
            left_ms = outcome.keep_ms - self._clock.age_of(outcome.time_ms) if outcome else 0
            workflow.timer = self._clock.start(left_ms or TASK_KEPT_MS_MAX)
            return
        if is_new:
            entries = [ENTRY.decode(record.entry or b"") for record in records]
            self._release(workflow, entries, cancels=state is not State.SUCCEEDED)
        keep_ms = max(1, self._tasks.result_ttl_ms)
        if workflow.parents:
            if outcome is not None and outcome.keep_ms < TASK_KEPT_MS_MAX:
                self.effects.records.append(replace(outcome, keep_ms=TASK_KEPT_MS_MAX))
            return
        self._rewrite(records, keep_ms)
        name_ms = self._tasks.usual_name_ms(workflow.key)
        self._keep_name(workflow, name_ms)
        if outcome is not None and outcome.keep_ms == TASK_KEPT_MS_MAX:
            left_ms = name_ms if workflow.position is None else keep_ms
            kept_ms = min(self._clock.age_of(outcome.time_ms) + left_ms, TASK_KEPT_MS_MAX)
            self.effects.records.append(replace(outcome, keep_ms=kept_ms))
        self.effects.workflows[workflow.key] = None

    def _report(self, child: Workflow, state: State, value: bytes = b"") -> None:
        entry = Entry(
            EntryKind.REPORT, state.value, value=value, children=(self._address_of(child),)
        )
        for (topic, log, key), joins in child.parents:
            if joins:
                self.effects.mail.append(Mail(topic, log, Report(key, entry)))


def _children_in(entries: Iterable[Entry], *kinds: EntryKind) -> Iterator[Address]:
    return (child for entry in entries if entry.kind in kinds for child in entry.children)


def _by_topic(children: Iterable[Address]) -> Iterator[tuple[str, LogId, tuple[str, ...]]]:
    keys: defaultdict[tuple[str, LogId], list[str]] = defaultdict(list)
    for topic, log, key in children:
        keys[topic, log].append(key)
    for (topic, log), of_topic in keys.items():
        for start in range(0, len(of_topic), TASKS_AT_ONCE_MAX):
            yield topic, log, tuple(of_topic[start : start + TASKS_AT_ONCE_MAX])
