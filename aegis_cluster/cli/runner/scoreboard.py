"""The memory that a process shares with its parent: a heartbeat, a status, its jobs, and orders.

A child notes each job before it begins. So the parent knows what a frozen child was doing, and a
job costs no system call. The child gets the file as its standard input, because that is the one
descriptor which every system passes on and a worker does not need.
"""

from __future__ import annotations

import asyncio
import mmap
import os
import struct
import threading
import zlib
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import msgspec

from aegis_cluster.basics.concurrency.backoff import Backoff  # noqa: TC001 - msgspec reads it
from aegis_cluster.basics.concurrency.waiting import to_next_multiple
from aegis_cluster.client.subscriptions.holdings import MessageLock
from aegis_cluster.client.subscriptions.job_terms import JobOptions
from aegis_cluster.host import system
from aegis_cluster.host.process_tree import ProcessTree  # noqa: TC001 - msgspec reads it
from aegis_cluster.limits import MIB

BEAT_S: Final = 0.1
SLOTS_MAX: Final = 2**18
"""The most jobs of one process. Unused slots take no memory."""
FREE, RUNNING, STUCK, CANCELLED = range(4)
"""A cancelled job has that state only if it is stuck, too."""

_NUMBER: Final = struct.Struct("Q")
_HEAD: Final = struct.Struct("II")
"""The size and checksum of a value, which one process may read while the other writes it."""
_SLOT: Final = struct.Struct("Bqqqqqqqqq")
_TIME_LIMIT_AT: Final = struct.calcsize("Bqqq")
"""Within a slot."""
_BEATS_AT = 0
_USED_AT = 8
_STATUS_AT = 16
_ORDERS_AT = 4 * MIB
_SLOTS_AT = 5 * MIB
_BYTES: Final = _SLOTS_AT + SLOTS_MAX * _SLOT.size


class Settings(msgspec.Struct, frozen=True):
    """The settings that the parent gives to a child.

    is_probed: the parent serves health checks.
    is_first: a part (a unit of background work) that cannot start fails the command.
    """

    is_probed: bool = False
    log_level: str | None = None
    max_jobs: int | None = None
    max_memory: int | None = None
    is_first: bool = False
    log_format: str = "text"


class QueueLimits(NamedTuple):
    """The settings that the parent needs to enforce a queue's time limit, and to fail its jobs.

    token: distinguishes the queue from an earlier one of the same name.
    """

    topic: str
    name: str
    token: str
    ack_timeout_s: float
    max_deliveries: int
    time_limit_s: float
    retries: Backoff
    dead_letter: str = ""

    @property
    def key(self) -> str:
        return f"{self.topic}/{self.name}"

    def replaced(self, most: int, limit_ms: int, delay_ms: int) -> QueueLimits:
        """Return it with the options of a task, of which a negative one is missing."""
        usual = JobOptions(self.time_limit_s, self.retries, self.max_deliveries, self.dead_letter)
        task_options = usual.replaced(
            most, *(None if ms < 0 else ms for ms in (limit_ms, delay_ms))
        )
        return self._replace(**task_options._asdict())


class ChildStatus(msgspec.Struct):
    """The state of a child that changes seldom. The parent writes the first one."""

    settings: Settings
    tree: ProcessTree
    queues: dict[int, QueueLimits] = {}
    is_loaded: bool = False
    is_ready: bool = False
    """The child has started its parts, so neither the application nor the settings are wrong."""
    is_leaving: bool = False
    """The child finishes its jobs and ends, and needs a successor now."""
    is_exiting: bool = False
    """The child's Aegis client is closed, so only the application's threads can keep it alive."""
    problem: str = msgspec.field(default="It is starting.", name="trouble")
    tracebacks: dict[str, str] = {}
    """Where stuck jobs are, by their names."""


class ChildCommands(msgspec.Struct, frozen=True):
    """The parent's instructions to a child.

    may_start: it may go on after it has loaded the program.
    is_dismissed: it has to finish its jobs, and end.
    taken: the number of jobs that its predecessors still run, by `QueueLimits.key`.
    is_last: no successor can start before a predecessor has ended.
    """

    may_start: bool = False
    is_dismissed: bool = False
    taken: dict[str, int] = {}
    is_last: bool = False


class RunningJob(NamedTuple):
    """A job as the parent sees it.

    is_stuck: it goes on although the child has interrupted it.
    queue: with the options of the job, if it is a task.
    """

    queue: QueueLimits
    partition: int
    lock: MessageLock
    is_stuck: bool = False
    is_cancelled: bool = False

    def __str__(self) -> str:
        return f"{self.queue.topic}/{self.partition}/{self.lock.offset}"


class _Shared[T]:
    """A value at a place of the shared memory. One process writes it, and the other reads it."""

    def __init__(self, memory: mmap.mmap, at: int, kind: type[T]) -> None:
        self._memory = memory
        self._at = at
        self._kind = kind
        self._checksum = 0

    def write(self, value: T) -> None:
        body = msgspec.msgpack.encode(value)
        data = _HEAD.pack(len(body), zlib.crc32(body)) + body
        self._memory[self._at : self._at + len(data)] = data

    def read_new(self) -> T | None:
        """Return the value if it has changed and is complete."""
        size, checksum = _HEAD.unpack_from(self._memory, self._at)
        if checksum == self._checksum:
            return None
        start = self._at + _HEAD.size
        body = self._memory[start : start + size]
        if zlib.crc32(body) != checksum:
            return None
        self._checksum = checksum
        return msgspec.msgpack.decode(body, type=self._kind)


class Scoreboard:
    """One process's view of the shared memory."""

    status: ChildStatus

    def __init__(self, memory: mmap.mmap) -> None:
        self.orders = ChildCommands()
        self._memory = memory
        self._status = _Shared(memory, _STATUS_AT, ChildStatus)
        self._orders = _Shared(memory, _ORDERS_AT, ChildCommands)
        self._writing = threading.RLock()
        self._free: list[int] = []

    @classmethod
    def create(cls, status: ChildStatus) -> tuple[Scoreboard, int]:
        """Return a new scoreboard, and a descriptor for the child, which the caller closes."""
        descriptor = system.anonymous_file()
        os.ftruncate(descriptor, _BYTES)
        return cls._with(mmap.mmap(descriptor, _BYTES), status), descriptor

    @classmethod
    def pair(cls, status: ChildStatus) -> tuple[Scoreboard, Scoreboard]:
        """Return both views of a new scoreboard, for a program in the parent's own process."""
        memory = mmap.mmap(-1, _BYTES)
        ours = cls._with(memory, status)
        theirs = cls(memory)
        theirs.read_status()
        return ours, theirs

    @classmethod
    def _with(cls, memory: mmap.mmap, status: ChildStatus) -> Scoreboard:
        board = cls(memory)
        board.status = status
        board.write_status()
        return board

    @classmethod
    def inherited(cls) -> Scoreboard:
        """Return this child's scoreboard, and leave it an empty standard input."""
        board = cls(mmap.mmap(0, _BYTES))
        with open(os.devnull, "rb") as nothing:
            os.dup2(nothing.fileno(), 0)
        board.read_status()
        return board

    # ---- for the child

    def beat(self) -> None:
        self._count_up(_BEATS_AT)

    def write_status(self) -> None:
        with self._writing:
            self._status.write(self.status)

    def read_commands(self) -> ChildCommands:
        self.orders = self._orders.read_new() or self.orders
        return self.orders

    def add(
        self,
        queue: int,
        partition: int,
        lock: MessageLock,
        options: tuple[int, int | None, int | None] = (0, None, None),
    ) -> int:
        """Note a job, and return its slot.

        options: the task's own maximum of deliveries, time limit and retry delay.
        """
        most, limit_ms, delay_ms = options
        task_options = (
            most,
            -1 if limit_ms is None else limit_ms,
            -1 if delay_ms is None else delay_ms,
        )
        try:
            slot = self._free.pop()
        except IndexError:
            slot = _SLOTS_AT + self._count_up(_USED_AT) * _SLOT.size
        _SLOT.pack_into(self._memory, slot, FREE, queue, partition, *task_options, *lock)
        self._memory[slot] = RUNNING  # last, so that the parent sees no half of a job
        return slot

    def set_time_limit(self, slot: int, limit_ms: int) -> None:
        """The parent then sees another job, and counts its time from there."""
        at = slot + _TIME_LIMIT_AT
        self._memory[at : at + _NUMBER.size] = _NUMBER.pack(limit_ms)

    def mark_stuck(self, slot: int, *, is_cancelled: bool = False) -> None:
        self._memory[slot] = CANCELLED if is_cancelled else STUCK

    def remove(self, slot: int) -> None:
        self._memory[slot] = FREE
        self._free.append(slot)

    def _count_up(self, at: int) -> int:
        with self._writing:
            before = self._number(at)
            self._memory[at : at + _NUMBER.size] = _NUMBER.pack(before + 1)
        return before

    # ---- for the parent

    @property
    def beats(self) -> int:
        return self._number(_BEATS_AT)

    def read_status(self) -> ChildStatus:
        """Return the newest status that is complete."""
        self.status = self._status.read_new() or self.status
        return self.status

    def write_commands(self, orders: ChildCommands) -> None:
        self._orders.write(orders)

    def jobs(self) -> list[RunningJob]:
        queues = self.read_status().queues
        slots = self._memory[_SLOTS_AT : _SLOTS_AT + self._number(_USED_AT) * _SLOT.size]
        return [
            RunningJob(
                queues[queue].replaced(most, limit_ms, delay_ms),
                partition,
                MessageLock(*lock),
                state != RUNNING,
                state == CANCELLED,
            )
            for state, queue, partition, most, limit_ms, delay_ms, *lock in _SLOT.iter_unpack(slots)
            if state != FREE and queue in queues
        ]

    def _number(self, at: int) -> int:
        number: int = _NUMBER.unpack_from(self._memory, at)[0]
        return number


async def until(holds: Callable[[], object], *tasks: asyncio.Future[Any]) -> None:
    """Wait for a condition, or the end of a task. Signals and shared memory have no events."""
    loop = asyncio.get_running_loop()
    timer: asyncio.Handle

    def check(is_due: asyncio.Future[None]) -> None:  # cheaper than waking the task
        nonlocal timer
        try:
            if holds():
                is_due.set_result(None)
            else:
                timer = loop.call_later(to_next_multiple(BEAT_S), check, is_due)
        except Exception:  # noqa: BLE001 - the task calls it again
            is_due.set_result(None)

    while not (holds() or any(task.done() for task in tasks)):
        is_due = loop.create_future()
        timer = loop.call_later(to_next_multiple(BEAT_S), check, is_due)
        try:
            await asyncio.wait([is_due, *tasks], return_when=asyncio.FIRST_COMPLETED)
        finally:
            timer.cancel()
