"""A slow, plain model of a timetable and its planner, and a log in a list that feeds both."""

from __future__ import annotations

from types import SimpleNamespace

from aegis_cluster.broker.delayed import planning
from aegis_cluster.broker.delayed.clock import due_of
from aegis_cluster.broker.delayed.commands import (
    CODEC,
    Cancel,
    CopyForward,
    DelayAnnotation,
    Send,
    Sent,
    TimetableEntry,
)
from aegis_cluster.broker.delayed.timetable import CANCELLED, OPEN, SENDING, WAITING
from aegis_cluster.storage.types import LOG_BEGIN
from aegis_cluster.wire.batch import batch_header, encode_batch
from aegis_cluster.wire.frame import FrameKind, decode_header, encode_data_frame, encode_frame
from aegis_cluster.wire.layout import TRANSACTIONAL_BIT
from aegis_cluster.wire.markers import Marker, encode_marker
from aegis_cluster.wire.messages.delayed import SCHEDULE, Schedule
from aegis_cluster.wire.partitioner import partition_for

DAY_MS = 86_400_000


def message(delay_ms=0, at_ms=None, *, timestamp_ms=None, key=None, value=b"", headers=(), log=0):
    return Schedule(log, delay_ms, at_ms, timestamp_ms, key, value, list(headers))


def batch_of(values, key=None, **options):
    return encode_batch([(0, key, value, []) for value in values], **options)


def fitting(entries, size, extra):
    """The longest beginning that fits, and at least one."""
    while len(entries) > 1 and sum(len(e.schedule) + extra for e in entries) > size:
        entries = entries[:-1]
    return entries


class Log:
    """What a timetable needs of a `PartitionLog`. A read gives at most three frames."""

    log_id, first_index, last_index, term = 99, 1, 0, 1

    def __init__(self):
        self.frames, self.ends = [], [0]

    def add(self, note, batch=None):
        self.last_index += 1
        chain = decode_header(self.frames[-1]).chain if self.frames else LOG_BEGIN.chain
        head = {"log_id": self.log_id, "index": self.last_index, "term": self.term}
        head |= {"time_ms": 7 * self.last_index, "previous_chain": chain}
        if batch is None:
            frame = encode_frame(**head, kind=FrameKind.POSITION, payload=note)
        else:
            frame = encode_data_frame(
                **head, batch=batch, base_offset=self.ends[-1], annotation=note
            ).data
        self.frames.append(frame)
        self.ends.append(self.ends[-1] + (batch_header(batch).count if batch else 0))
        return range(*self.ends[-2:])

    def read_range(self, first, last, _size):
        assert self.first_index <= first <= last
        last = min(last, first + 2)
        return SimpleNamespace(data=b"".join(self.frames[first - 1 : last]), last=last)

    def read_into(self, timetable):
        while timetable.follow(self, self.last_index) < self.last_index:
            pass
        return timetable


class Model:
    """All messages in a dict. Each change is also written to the log."""

    def __init__(self):
        self.log = Log()
        self.entries, self.positions, self.producers = {}, {}, {}

    def having(self, *states, **fields):
        """In the order in which they are due."""
        chosen = [e for e in self.entries.values() if not states or e.state in states]
        chosen = [e for e in chosen if all(getattr(e, n) == value for n, value in fields.items())]
        return sorted(chosen, key=lambda e: (e.due_ms, e.id))

    def change(self, number, **fields):
        if number in self.entries:
            self.entries[number] = self.entries[number]._replace(**fields)

    @property
    def needed_from(self):
        return min(map(self.positions.get, self.entries), default=self.log.ends[-1])

    # ---- frames

    def note(self, now, batch=None, **fields):
        for e in self.having():
            if e.state == CANCELLED and now.lived_ms > e.due_ms + DAY_MS:
                del self.entries[e.id]
            elif e.doubted_ms is not None:
                by_this_clock = now.lived_ms + 2 + e.doubted_ms - now.wall_ms
                if by_this_clock <= e.due_ms - 1_000:
                    self.change(e.id, due_ms=max(e.least_ms, by_this_clock))
        return self.log.add(DelayAnnotation(now, **fields).encode(), batch)

    def schedule(self, now, target, messages, producer=None):
        values, topic = list(map(SCHEDULE.encode, messages)), f"topic-{target}"
        options = {"producer_id": producer, "attributes": TRANSACTIONAL_BIT} if producer else {}
        offsets = self.note(now, batch_of(values, **options), target=target, topic=topic)
        for offset, given, value in zip(offsets, messages, values, strict=True):
            due_ms, doubted_ms, least_ms = due_of(given, now)
            spread = offset if given.key is None else partition_for(given.key, 2**31)
            fields = (target, topic, due_ms, spread, OPEN if producer else WAITING, value)
            self.entries[offset] = TimetableEntry(
                offset, 7 * self.log.last_index, *fields, None, 0, 0, doubted_ms, least_ms
            )
            self.positions[offset], self.producers[offset] = offset, producer

    def end_transaction(self, producer, commits):
        self.log.add(b"", encode_marker(Marker(producer, 1, commits, 1), 0))
        fields = {"state": WAITING} if commits else {"state": CANCELLED, "schedule": b""}
        for e in self.having(OPEN):
            if self.producers[e.id] == producer:
                self.change(e.id, **fields)

    def decide(self, now, commands):
        offsets = self.note(now, batch_of(map(CODEC.encode, commands)))
        frame = {"term": self.log.term, "frame": self.log.last_index}
        for offset, command in zip(offsets, commands, strict=True):
            match command:
                case CopyForward(entry):
                    self.entries[entry.id], self.positions[entry.id] = entry, offset
                case Send(log, numbers):
                    for number in numbers:
                        self.change(number, state=SENDING, log=log, **frame)
                case Sent(log):
                    for e in self.having(SENDING, log=log):
                        del self.entries[e.id]
                case Cancel(numbers):
                    for number in numbers:
                        due_ms = max(self.entries[number].due_ms, now.lived_ms)
                        self.change(number, state=CANCELLED, schedule=b"", due_ms=due_ms)

    # ---- one round

    def plan(self, inputs, targets):
        """targets: as the timetable has them, for the partitions of topics that are gone."""
        plan = planning.RoundPlan(targets, self.needed_from, [], [], [], 0, 2**63 - 1)
        old = self.having(WAITING, SENDING, CANCELLED)
        old = [e for e in old if self.positions[e.id] < inputs.horizon]
        old.sort(key=lambda e: self.positions[e.id])
        plan.commands += map(CopyForward, fitting(old, planning.KEEP_BYTES, 64))
        cancelled = set()
        for cancel in inputs.cancels:
            name = {"id": cancel.offset, "topic": cancel.topic, "stored_ms": cancel.stored_ms}
            plan.in_time.append(bool(self.having(OPEN, WAITING, CANCELLED, **name)))
            cancelled |= {e.id for e in self.having(OPEN, WAITING, **name)}
        plan.commands += [Cancel(sorted(cancelled))] if cancelled else []
        self._ship(inputs, plan)
        self._send(inputs, plan, cancelled)
        return plan

    def _ship(self, inputs, plan):
        capacity = planning.ROUND_BYTES
        for log in sorted({e.log for e in self.having(SENDING)}):
            entries = self.having(SENDING, log=log)
            route = inputs.routes.get(entries[0].target)
            if log in inputs.arrived:
                plan.commands.append(Sent(log))
            elif route is None or log in inputs.held:
                continue
            elif log in inputs.refused:
                back = {"state": WAITING, "log": None, "term": 0, "frame": 0}
                plan.commands += [CopyForward(e._replace(**back)) for e in entries]
            elif not route.logs:
                _drop(plan, entries)
            elif capacity <= 0:
                plan.next_ms = 0
            else:
                rows = [_row(SCHEDULE.decode(e.schedule), inputs.now) for e in entries]
                batch = encode_batch(rows, compression=route.compression)
                is_placed = all(_is_placed(e, route) for e in entries)
                plan.due_batches.append(
                    planning.DueBatch(entries[0], batch, (), len(route.logs), is_placed)
                )
                capacity -= len(batch) + planning.ROUND_BYTES // planning.ROUND_MESSAGES * len(rows)

    def _send(self, inputs, plan, cancelled):
        queues, sent = {}, 0
        for e in self.having(WAITING):
            if e.target in inputs.routes:
                count = len(inputs.routes[e.target].logs) or plan.targets[e.target].partitions
                queues.setdefault((e.target, e.spread % count), []).append(e)
        busy = {e.log for e in self.having(SENDING)} - inputs.arrived
        for e in self.having(SENDING):
            route = inputs.routes.get(e.target)
            is_open = route and route.logs and e.log not in inputs.arrived
            if is_open and (e.log in inputs.refused or not _is_placed(e, route)):
                busy |= {*route.logs}
        for target, partition in sorted(queues, key=lambda key: (queues[key][0].due_ms, key)):
            queue, logs = queues[target, partition], inputs.routes[target].logs
            due = [e for e in queue if e.due_ms <= inputs.now.lived_ms][: planning.BATCH_MESSAGES]
            if not logs:
                doomed = queue[: max(0, planning.ROUND_MESSAGES - plan.dropped)]
                _drop(plan, [e for e in doomed if e.id not in cancelled])
            elif logs[partition] in busy:
                continue
            elif not due or sent >= planning.ROUND_MESSAGES:
                plan.next_ms = min(plan.next_ms, queue[0].due_ms)
            elif due := [e for e in due if e.id not in cancelled]:
                due = fitting(due, planning.BATCH_BYTES, 0)
                plan.commands.append(Send(logs[partition], [e.id for e in due]))
                sent += len(due)


def _is_placed(entry, route):
    return route.logs[entry.spread % len(route.logs)] == entry.log


def _row(given, now):
    time_ms = max(0, now.wall_ms) if given.timestamp_ms is None else given.timestamp_ms
    return time_ms, given.key, given.value, given.headers


def _drop(plan, entries):
    plan.commands += [Cancel([e.id for e in entries])] if entries else []
    plan.dropped += len(entries)
