"""A shared-memory table of a node's shards and their heartbeats.

A shard notes here when its event loop has last turned (run an iteration).

The idea: this is memory that all processes of a node share. So a shard shows that it works without
a system call, and nobody has to ask a shard whether it is stuck.

The rule it protects: no process ever waits for another one here.
"""

from __future__ import annotations

import mmap
import os
import time
from typing import Final, NamedTuple

from aegis_cluster import limits
from aegis_cluster.host import system

_PID: Final = 0
"""0 while the shard has no process."""
_SINCE_MS: Final = 1
_STARTED_MS: Final = 2
_TURNED_MS: Final = 3
"""0 until the shard serves."""
_BOOT_ID: Final = 4
_WORDS: Final = 8
_WORD_BYTES: Final = 8


class StartedProcess(NamedTuple):
    """The process of a shard.

    since_ms: its start, by the wall clock.
    """

    pid: int
    boot_id: str
    since_ms: int


class ShardHeartbeats:
    """One process's access to the board. Children inherit `descriptor`."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self._memory = mmap.mmap(descriptor, 0)
        self._words = memoryview(self._memory).cast("q")
        """Each is read and written as a whole."""
        self.shards = range(len(self._words) // _WORDS)

    @classmethod
    def create(cls, shards: int) -> ShardHeartbeats:
        descriptor = system.anonymous_file()
        os.write(descriptor, bytes(shards * _WORDS * _WORD_BYTES))
        return cls(descriptor)

    def close(self) -> None:
        self._words.release()
        self._memory.close()
        os.close(self.descriptor)

    # ---- for the supervisor

    def started(self, shard: int, pid: int, boot_id: str) -> None:
        """Note a new process of a shard.

        boot_id: 32 characters.
        """
        row = shard * _WORDS
        self._memory[_boot_id_of(shard)] = boot_id.encode()
        self._words[row + _SINCE_MS] = time.time_ns() // 1_000_000
        self._words[row + _STARTED_MS] = _now_ms()
        self._words[row + _PID] = pid

    def ended(self, shard: int) -> None:
        self._words[shard * _WORDS + _PID] = 0
        self._words[shard * _WORDS + _TURNED_MS] = 0

    # ---- for the shard

    def turned(self, shard: int) -> None:
        self._words[shard * _WORDS + _TURNED_MS] = _now_ms()

    # ---- for all

    def process(self, shard: int) -> StartedProcess | None:
        row = shard * _WORDS
        if not (pid := self._words[row + _PID]):
            return None
        return StartedProcess(
            pid, self._memory[_boot_id_of(shard)].decode(), self._words[row + _SINCE_MS]
        )

    def stuck_ms(self, shard: int) -> int:
        """The time for which a shard's loop has stood still; 0 unless that is too long."""
        row = shard * _WORDS
        now_ms = _now_ms()
        turned_ms = self._words[row + _TURNED_MS]
        if not self._words[row + _PID]:
            return 0
        still_ms = now_ms - (turned_ms or self._words[row + _STARTED_MS])
        limit_ms = limits.SHARD_STUCK_MS if turned_ms else limits.SHARD_START_STUCK_MS
        return still_ms if still_ms >= limit_ms else 0


def _boot_id_of(shard: int) -> slice:
    return slice((shard * _WORDS + _BOOT_ID) * _WORD_BYTES, (shard + 1) * _WORDS * _WORD_BYTES)


def _now_ms() -> int:
    return system.monotonic_ns() // 1_000_000
