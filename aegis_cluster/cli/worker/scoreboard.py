"""The memory that a worker process shares with its parent: a heartbeat, a status, and its jobs.

A child notes each job before it begins. So the parent knows what a frozen child was doing, and a
job costs no system call. The child gets the file as its standard input, because that is the one
descriptor which every system passes on and a worker does not need.
"""

from __future__ import annotations

import mmap
import os
import struct
import threading
import zlib
from typing import Final, NamedTuple

import msgspec

from aegis_cluster.basics import system
from aegis_cluster.basics.backoff import Backoff  # noqa: TC001 - msgspec reads it
from aegis_cluster.basics.process_tree import ProcessTree  # noqa: TC001 - msgspec reads it
from aegis_cluster.client.subscriptions.holdings import MessageLock
from aegis_cluster.limits import MIB

BEAT_S: Final = 0.1
SLOTS_MAX: Final = 2**18
"""The most jobs of one process. Unused slots take no memory."""
FREE, RUNNING, STUCK = range(3)

_NUMBER: Final = struct.Struct("Q")
_STATUS_HEAD: Final = struct.Struct("II")
"""The size and checksum of the status, which the parent may read while it is written."""
_SLOT: Final = struct.Struct("Bqqqqqq")
_BEATS_AT, _USED_AT, _STATUS_AT, _SLOTS_AT = 0, 8, 16, 4 * MIB
_BYTES: Final = _SLOTS_AT + SLOTS_MAX * _SLOT.size


class Settings(msgspec.Struct, frozen=True):
    """What a child is told. is_first: a queue that cannot be opened fails the command."""

    is_probed: bool = False
    log_level: str | None = None
    max_jobs: int | None = None
    max_memory: int | None = None
    is_first: bool = False
    log_format: str = "text"


class Queue(NamedTuple):
    """What the parent needs to enforce a queue's time limit, and to settle its jobs."""

    topic: str
    name: str
    token: str
    ack_timeout_s: float
    max_deliveries: int
    time_limit_s: float
    retries: Backoff
    dead_letter: str = ""


class Status(msgspec.Struct):
    """The state of a child that changes seldom. The parent writes the first one."""

    settings: Settings
    tree: ProcessTree
    queues: dict[int, Queue] = {}
    is_ready: bool = False
    """The child has opened its queues, so neither the application nor the settings are wrong."""
    is_leaving: bool = False
    """The child finishes its jobs and ends, and needs a successor now."""
    is_exiting: bool = False
    """The child's engine is closed, so only threads of the application can keep it from ending."""
    trouble: str = "It is starting."
    tracebacks: dict[str, str] = {}
    """Where stuck jobs are, by their names."""


class RunningJob(NamedTuple):
    """A job as the parent sees it. is_stuck: it goes on although the child has interrupted it."""

    queue: Queue
    partition: int
    lock: MessageLock
    is_stuck: bool = False

    def __str__(self) -> str:
        return f"{self.queue.topic}/{self.partition}/{self.lock.offset}"


class Scoreboard:
    """One process's view of the shared memory."""

    status: Status

    def __init__(self, descriptor: int) -> None:
        self._memory = mmap.mmap(descriptor, _BYTES)
        self._checksum: int | None = None
        self._writing = threading.RLock()
        self._free: list[int] = []

    @classmethod
    def create(cls, status: Status) -> tuple[Scoreboard, int]:
        """Return a new scoreboard, and a descriptor for the child, which the caller closes."""
        descriptor = system.anonymous_file()
        os.ftruncate(descriptor, _BYTES)
        board = cls(descriptor)
        board.status = status
        board.write_status()
        return board, descriptor

    @classmethod
    def inherited(cls) -> Scoreboard:
        """Return this child's scoreboard, and leave it an empty standard input."""
        board = cls(0)
        with open(os.devnull, "rb") as nothing:
            os.dup2(nothing.fileno(), 0)
        board.read_status()
        return board

    # ---- for the child

    def beat(self) -> None:
        self._count_up(_BEATS_AT)

    def write_status(self) -> None:
        with self._writing:
            body = msgspec.msgpack.encode(self.status)
            data = _STATUS_HEAD.pack(len(body), zlib.crc32(body)) + body
            self._memory[_STATUS_AT : _STATUS_AT + len(data)] = data

    def add(self, queue: int, partition: int, lock: MessageLock) -> int:
        """Note a job, and return its slot."""
        try:
            slot = self._free.pop()
        except IndexError:
            slot = _SLOTS_AT + self._count_up(_USED_AT) * _SLOT.size
        _SLOT.pack_into(self._memory, slot, FREE, queue, partition, *lock)
        self._memory[slot] = RUNNING  # last, so that the parent sees no half of a job
        return slot

    def mark_stuck(self, slot: int) -> None:
        self._memory[slot] = STUCK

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

    def read_status(self) -> Status:
        """Return the newest status that is complete."""
        size, checksum = _STATUS_HEAD.unpack_from(self._memory, _STATUS_AT)
        if checksum != self._checksum:
            start = _STATUS_AT + _STATUS_HEAD.size
            body = self._memory[start : start + size]
            if zlib.crc32(body) == checksum:
                self.status, self._checksum = msgspec.msgpack.decode(body, type=Status), checksum
        return self.status

    def jobs(self) -> list[RunningJob]:
        queues = self.read_status().queues
        slots = self._memory[_SLOTS_AT : _SLOTS_AT + self._number(_USED_AT) * _SLOT.size]
        return [
            RunningJob(queues[queue], partition, MessageLock(*lock), state == STUCK)
            for state, queue, partition, *lock in _SLOT.iter_unpack(slots)
            if state != FREE and queue in queues
        ]

    def _number(self, at: int) -> int:
        number: int = _NUMBER.unpack_from(self._memory, at)[0]
        return number
