"""The state machine of tasks in a toy cluster, beside a plain model of what the manual promises.

The cluster is a list of messages, a queue of stages and a dict of flushed rows. The model is the
field `fate` of each task. Every request looks its records up, so its reply can be delayed.
"""

from __future__ import annotations

from dataclasses import dataclass

from aegis_cluster.broker.subscriptions.commands import CODEC, Flushed, Key, OffsetRun
from aegis_cluster.broker.subscriptions.tasks.lookup import Lookup
from aegis_cluster.broker.subscriptions.tasks.machine import (
    TaskMachine,
    TaskSnapshot,
    keys_for_enqueue,
)
from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
from aegis_cluster.limits import TASK_KEPT_MS_MAX, TASK_RESULT_MS_DEFAULT
from aegis_cluster.wire.messages.tasks import NamedTask, State, key_at, key_named
from aegis_cluster.wire.task_records import Attempt, Departure, Outcome

KEY = Key("topic", "queue")
LOG = 7
EXPIRES_MS = 1_000
RETENTION_MS = 5_000
KEEP_MS = RETENTION_MS + TASK_RESULT_MS_DEFAULT
UNFINISHED = ("waiting", "running", "retrying")
HELD = ("prefetched", "running")
OPTIONS = ("id", "unique", "sole", "alias", "expires", "one attempt", "old client", "resent")
"""`resent`: its outbox batch is repeated. A delay is the time for which a name has not arrived."""


@dataclass(eq=False)
class ToyTask:
    """A task, with the state that it has to have.

    stage: where its message is.
    """

    name: str
    options: frozenset
    expires_ms: int | None
    stage: str = "delayed"
    fate: str = "waiting"
    offset: int | None = None
    is_reported: bool = False
    was_reported: bool = False
    was_skipped: bool = False
    is_replay: bool = False
    is_forbidden: bool = False
    tries: int = 0
    outcome: str | None = None

    @property
    def is_unique(self):
        return bool(self.options & {"unique", "sole"})

    @property
    def position(self):
        return LOG, self.offset

    @property
    def key(self):
        return key_named(self.name) if self.name else key_at(*self.position)

    @property
    def is_located(self):
        """Whether the cluster can know the position of its message."""
        is_exact = not self.name or "resent" not in self.options or self.was_reported
        return self.offset is not None and is_exact


class ToyCluster:
    """Its methods without an underscore are the operations. Each checks its own reply."""

    result_ttl_ms = TASK_RESULT_MS_DEFAULT
    has_lost = True

    def __init__(self):
        self.now_ms = 1_000_000
        self.table = TaskTable(KEY, LOG)
        self.disk = {}
        self.tasks = []
        self.log = []
        self.log_start = 0
        self.has_queue = True
        self.pending = None
        """The requests that wait for the disk's reply; None: each is answered at once."""
        self._names = 0

    # ---- the queue, as the machine sees it

    def status_of(self, position):
        task = self.log[position[1]]
        state = {
            "running": State.RUNNING,
            "parked": State.FAILED,
            "settled": State.EXPIRED,
        }.get(task.stage, State.RETRYING if task.tries else State.WAITING)
        return TaskSnapshot(state, task.tries, is_held=task.stage in HELD, is_replay=task.is_replay)

    def is_past(self, position):
        return all(task.stage in ("settled", "parked") for task in self.log[: position[1] + 1])

    # ---- requests

    def _age_of(self, time_ms):
        return self.now_ms - time_ms

    def _ask(self, keys, decide):
        """Call `decide` with a machine, once the disk has answered."""
        lookup = Lookup(self.table, keys, self._age_of)
        rows = [row for key in keys for row in self.disk.get(key, {}).values()]

        def answered():
            if not lookup.is_complete(self.table):
                self._ask(keys, decide)
                return
            lookup.add(rows)
            self._decide(decide, lookup)

        if self.pending is None:
            answered()
        else:
            self.pending.append(answered)

    def _machine(self, lookup):
        return TaskMachine(
            self.table,
            self if self.has_queue else None,
            lookup.records_of,
            log_starts={LOG: self.log_start},
            now_ms=self.now_ms,
            age_of=self._age_of,
        )

    def _decide(self, decide, lookup=None):
        machine = self._machine(lookup or Lookup(self.table, (), self._age_of))
        decide(machine)
        for command in self.table.changes_for(machine.effects, self.now_ms):
            self.table.apply(command)
        for _, offset in machine.effects.dropped:
            if self.log[offset].stage not in HELD and self.has_queue:
                self.log[offset].stage = "settled"

    def _store(self, row):
        slots = self.disk.setdefault(row.key, {})
        if row.slot not in slots or slots[row.slot].version <= row.version:
            slots[row.slot] = row

    def _keys_of(self, task):
        return [task.key, *([] if task.offset is None else [key_at(*task.position)])]

    def _follow(self, machine, task):
        """Return the key under which a task goes on."""
        is_placed = machine.status(task.key).state is State.PLACED
        return key_at(*task.position) if is_placed else task.key

    def _has_lapsed(self, task):
        return task.expires_ms is not None and task.expires_ms <= self.now_ms and not task.is_replay

    def _end(self, task, fate):
        task.fate = task.outcome = fate
        task.is_forbidden = True

    def state_of(self, task):
        keys = self._keys_of(task)
        lookup = Lookup(self.table, keys, self._age_of)
        lookup.add(row for key in keys for row in self.disk.get(key, {}).values())
        machine = self._machine(lookup)
        return machine.status(self._follow(machine, task)).state

    # ---- clients

    def enqueue(self, options, name=None):
        expires_ms = self.now_ms + EXPIRES_MS if "expires" in options else None
        if not options & {"id", "unique", "sole"}:
            self.tasks.append(task := ToyTask("", options, expires_ms))
            self._append(task)
            return
        self._names += 1
        task = ToyTask(name or f"task-{self._names}", options, expires_ms)
        usual_ms = RETENTION_MS if "old client" in options else TASK_KEPT_MS_MAX
        lapses_ms = EXPIRES_MS if expires_ms else usual_ms
        fields = ("u" if task.is_unique else "", "sole" in options, lapses_ms, KEEP_MS)
        request = NamedTask(task.name, *fields, "alias" in options)
        before = [(other.stage, other.fate) for other in self.tasks]

        def decide(machine):
            ((name, is_new),) = machine.enqueue([request], [b"schedule"])
            self._note_lapses(machine)
            known = {other.name: other for other in self.tasks}
            absorbers = [other for other in self.tasks if self._absorbs(other, task)]
            is_current = before == [(other.stage, other.fate) for other in self.tasks]
            if is_new:
                assert task.name not in known, "an ID is stored twice"
                certain = [other for other in absorbers if self._holds_name(other)]
                assert not (certain and is_current), f"two tasks wait with one name: {certain}"
                task.expires_ms = expires_ms and self.now_ms + EXPIRES_MS
                self.tasks.append(task)
            elif name != task.name and is_current:
                assert known[name] in absorbers, "a task that will not run absorbs a new one"

        self._ask(keys_for_enqueue(self.table, [request]), decide)

    def _absorbs(self, other, task):
        if not (other.is_unique and task.is_unique):
            return False
        is_unclear = other.offset is not None and not other.is_located and not self.has_queue
        if "sole" in task.options:
            return other.fate in UNFINISHED or other.stage in HELD or is_unclear
        return (other.fate == "waiting" and other.stage not in HELD) or is_unclear

    def _holds_name(self, task):
        """A task that a reset lets run again claims its name when it is reported."""
        return (task.outcome is None and not task.was_skipped) or task.is_reported

    def _note_lapses(self, machine):
        """The machine may end a unique task at any time after its expiry."""
        for record in machine.effects.records:
            if isinstance(record, Outcome) and record.state is State.EXPIRED:
                (task,) = [task for task in self.tasks if record.key in self._keys_of(task)]
                is_removed = task.offset is not None and task.offset < self.log_start
                assert is_removed or self._has_lapsed(task), "a task expires before its time"
                assert task.stage not in HELD, "a task expires while a worker has it"
                self._end(task, "expired")

    def repeat_id(self, task):
        if task.name:
            self.enqueue(task.options, task.name)

    def cancel(self, task):
        self._end_early(task, State.CANCELLED)

    def expire(self, task):
        """Let its time pass, and ask for its status."""
        if task.expires_ms is not None:
            self.now_ms = max(self.now_ms, task.expires_ms)
            self._end_early(task, State.EXPIRED)

    def _end_early(self, task, state):
        stage = task.stage

        def decide(machine):
            if task.stage != stage and stage == "delayed":  # the client follows it, and asks again
                self._end_early(task, state)
                return
            is_spared = state is State.EXPIRED and (task.stage in HELD or task.is_replay)
            if task.fate in UNFINISHED and not is_spared:
                self._end(task, str(state))
            status = machine.end(self._follow(machine, task), state)
            assert status.state == task.fate, "a reply has the wrong state"

        self._ask(self._keys_of(task), decide)

    # ---- delayed messages

    def _append(self, task):
        task.offset = len(self.log)
        task.stage = "queued"
        self.log.append(task)

    def arrive(self, task):
        if task.stage == "delayed":
            self._append(task)
            is_exact = "resent" not in task.options
            self._store(Departure(task.key, 0, KEEP_MS, (0, 0), task.position, is_exact).row())

    def cancel_message(self, task):
        if task.stage == "delayed":
            task.stage = "removed"
            self._store(Departure(task.key, 0, KEEP_MS, (0, 0)).row())
            if task.fate in UNFINISHED:
                self._end(task, "cancelled")

    # ---- workers

    def report(self, task):
        def decide(machine):
            if task.stage == "queued" and self.has_queue and task.offset >= self.log_start:
                task.is_reported = task.was_reported = True
                task.fate = task.outcome if task.is_forbidden else task.fate
                if task.name:
                    machine.place(task.position, task.name)

        if task.offset is not None:
            self._ask([task.key], decide)

    def prefetch(self, task):
        """Deliver a task as the dispatcher does."""
        if task.stage != "queued" or not task.is_reported or task.offset < self.log_start:
            return
        if self.table.is_cancelled(*task.position):
            task.stage = "settled"
        elif not self.table.claims.is_blocked(task.position):
            assert not task.is_forbidden, "a cancelled task is delivered"
            held = [other for other in self.log if other.stage in HELD and other.is_unique]
            assert not (held and task.is_unique), "two tasks with one name run at the same time"
            task.stage = "prefetched"

    def start(self, task):
        self.prefetch(task)
        if task.stage == "prefetched" and self._has_lapsed(task):
            self._conclude(task, "settled", "expired")
        elif task.stage == "prefetched":
            task.stage = "running"
            task.tries += 1
            task.fate = task.fate if task.is_forbidden else "running"

    def give_back(self, task):
        if task.stage == "prefetched":
            self._conclude(task, "queued", task.fate)

    def succeed(self, task):
        if task.stage == "running":
            self._conclude(task, "settled", "succeeded")

    def fail(self, task):
        if task.stage == "running" and task.tries >= (1 if "one attempt" in task.options else 2):
            self._conclude(task, "parked", "failed")
        elif task.stage == "running":
            self._conclude(task, "queued", "retrying")

    def _conclude(self, task, stage, fate):
        common = (key_at(*task.position), self.now_ms, self.result_ttl_ms)
        result = Attempt(*common, task.tries, "", 0, b"") if task.stage == "running" else None
        if fate not in UNFINISHED and stage != "queued":
            result = Outcome(*common, State(fate), task.tries)
        self._decide(lambda machine: machine.conclude(task.position, result))
        task.stage = "settled" if task.is_forbidden else stage
        if not task.is_forbidden:
            task.fate = fate
            task.outcome = task.outcome if fate in UNFINISHED else fate
            self._lose_if_removed(task)

    # ---- operators

    def replay(self, task):
        def decide(machine):
            if task.stage == "parked" and task.offset >= self.log_start:
                machine.revive(task.position)
                task.stage = "queued"
                task.fate = "waiting"
                task.is_replay = task.is_reported = True
                task.tries = 0

        if task.offset is not None:
            self._ask([key_at(*task.position)], decide)

    def dismiss(self, task):
        def decide(machine):
            if self.has_queue and task.stage in ("parked", "settled"):
                machine.dismiss([task.position])
                task.stage = "settled"
                if task.fate == "failed":
                    self._end(task, "cancelled")

        if task.offset is not None:
            self._ask([key_at(*task.position)], decide)

    def purge(self, _):
        if not self.has_queue:
            return
        queued = [task for task in self.log if task.stage == "queued"]
        prefetched = [task for task in self.log if task.stage == "prefetched"]
        runs = [OffsetRun(LOG, task.offset, task.offset + 1) for task in queued]
        self._decide(lambda machine: machine.purge(runs, [task.position for task in prefetched]))
        for task in (*queued, *prefetched):
            task.stage = "settled" if task in queued else task.stage
            if not task.is_forbidden:
                self._end(task, "cancelled")
        self._note_skipped()

    def _note_skipped(self):
        """A task whose position is unknown has expired once the queue is past it."""
        for task in self.log:
            if not task.is_located and not self._has_own_outcome(task):
                is_past = self.has_queue and self.is_past(task.position)
                task.fate = "expired" if is_past or task.offset < self.log_start else "waiting"

    def _has_own_outcome(self, task):
        rows = (*self.table.rows.get(task.key, ()), *self.disk.get(task.key, {}).values())
        return any(row.state for row in rows)

    def _restart(self, stage, *, has_queue):
        if any(task.stage in HELD for task in self.log) and has_queue:
            return  # a reset needs a queue without consumers
        self.has_queue = has_queue
        for task in self.log:
            task.stage = stage
            task.was_skipped |= stage == "settled"
            task.is_replay = False
            task.tries = 0
            task.is_reported = False
            if not task.is_forbidden:
                runs_again = stage == "queued" and (has_queue or task.outcome is None)
                task.fate = "waiting" if runs_again else task.outcome or "expired"
                self._lose_if_removed(task)
        claims = self.table.claims
        self.table.forget_claims()
        self._decide(lambda machine: machine.restart(claims))
        self._note_skipped()

    def reset_to_start(self, _):
        self._restart("queued", has_queue=True)

    def reset_to_end(self, _):
        self._restart("settled", has_queue=True)

    def delete_queue(self, _):
        self._restart("queued", has_queue=False)

    def remove_by_retention(self, _):
        self.log_start = len(self.log)
        for task in self.log:
            self._lose_if_removed(task)

    def _lose_if_removed(self, task):
        if task.offset < self.log_start and task.fate in UNFINISHED and task.stage not in HELD:
            task.fate = task.outcome or "expired"

    def pass_old_retention(self, _):
        self.now_ms += RETENTION_MS + 1

    # ---- the coordinator

    def flush(self, _=None, *, is_acknowledged=True):
        rows = self.table.all_rows()
        for row in rows:
            self._store(row)
        if rows and is_acknowledged:
            self.table.apply(Flushed(KEY, max(row.version for row in rows)))

    def lose_flush_reply(self, _):
        self.flush(is_acknowledged=False)

    def fail_over(self, _):
        """Load the table from its pages, as after a snapshot or a transfer."""
        pages = [CODEC.encode(page) for page in self.table.pages()]
        self.table = TaskTable(KEY, LOG)
        self.now_ms += 1
        for page in pages:
            self.table.apply(CODEC.decode(page))

    def sweep(self, _=None):
        keys = [claim.key for claim in self.table.claims.rotate(100)]

        def decide(machine):
            machine.reconcile(keys)
            self._note_lapses(machine)

        if keys:
            self._ask(keys, decide)

    # ---- checks

    def check(self):
        self._note_skipped()
        for task in self.tasks:
            state = self.state_of(task)
            assert state == task.fate, f"a task has the wrong state: {state}, and not {task}"

    def answer_all(self):
        pending = self.pending or []
        self.pending = None
        for answered in pending:
            answered()

    def drain(self):
        """Let workers finish all tasks, and check that none is left, and no name stays in use."""
        self.answer_all()
        if not self.has_queue:
            self.reset_to_start(None)
        for task in self.tasks:
            self.arrive(task)
            if not task.is_reported:
                self.report(task)
        for _ in range(len(self.tasks) + 2):
            self.sweep()
            if not (left := [task for task in self.log if task.stage in ("queued", *HELD)]):
                break
            for task in left:
                self.start(task)
            for task in left:
                self.succeed(task)
                if task.stage == "queued" and task.offset < self.log_start:
                    task.stage = "settled"
        self.check()
        assert not [task for task in self.tasks if task.fate in UNFINISHED], "a task never ends"
        assert not self.table.claims, "a unique name stays in use"


OPERATIONS = [
    "repeat_id", "cancel", "expire", "arrive", "cancel_message", "report", "prefetch", "start",
    "give_back", "succeed", "fail", "replay", "dismiss", "purge", "reset_to_start", "reset_to_end",
    "delete_queue", "remove_by_retention", "pass_old_retention", "flush", "lose_flush_reply",
    "fail_over", "sweep",
]  # fmt: skip
