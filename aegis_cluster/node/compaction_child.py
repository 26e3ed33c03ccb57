"""Compaction in a separate process: `python -m aegis_cluster.node.compaction_child`.

The idea: compaction decodes every record, which would block the interpreter of a shard and its
heartbeats. The process reads the job from standard input and writes the result to standard output,
both in msgpack. It writes new files under temporary names, and the shard moves them into place. It
has a low priority and dies with its parent. The next start removes any files that it leaves behind.
"""

from __future__ import annotations

import contextlib
import logging
import subprocess
import sys
import threading
from typing import TYPE_CHECKING, Final

import msgspec

from aegis_cluster.errors import AegisError
from aegis_cluster.host import children, system
from aegis_cluster.limits import KIB, MIB
from aegis_cluster.storage.compaction.job import (
    CompactionJob,
    CompactionResult,
    decode_job,
    decode_result,
    encode,
)
from aegis_cluster.storage.compaction.segments import compact
from aegis_cluster.storage.files.disk import RealDisk

if TYPE_CHECKING:
    from aegis_cluster.storage.store import ShardStore

NICE: Final = 10
"""The priority of the process, which gives it a tenth of a busy core. The lowest priority would
give it a hundredth, and a busy node would then write faster than it frees space.
"""
ERROR_CHARS_MAX: Final = 500
SMALL_BYTES: Final = 512 * KIB
FEW_RECORDS: Final = 2_000
FEW_RECORDS_BYTES: Final = 16 * MIB

log = logging.getLogger(__name__)


class ChildCompactor:
    """Runs compactions in child processes, one at a time. `stop` kills a running one."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        """Held while a child is started or killed, and for nothing else."""
        self._child: children.Process | None = None
        self._stopped = False

    def __call__(self, _: ShardStore, job: CompactionJob) -> CompactionResult | None:
        """Run one compaction and wait for it. Returns None if it failed."""
        if _is_small(job):
            return None if self._stopped else _compact_small(job)
        with self._lock:
            if self._stopped:
                return None
            try:
                command = children.python_command(__name__)
                self._child = child = children.start(command, stderr=subprocess.PIPE)
            except OSError as error:  # out of memory, for example: try again later
                log.warning("Compaction of log %s could not begin: %s", job.log_id, error)
                return None
        output, errors = child.communicate(encode(job))
        if child.returncode == 0:
            with contextlib.suppress(msgspec.MsgspecError):
                return decode_result(output)
        if not self._stopped:
            why = errors.decode(errors="replace").strip()[-ERROR_CHARS_MAX:]
            log.warning("Compaction of log %s gave up: %s", job.log_id, why)
        return None

    def stop(self) -> None:
        """Kill the running child and start no other. Call this before joining threads."""
        with self._lock:
            self._stopped = True
            if self._child is not None:
                self._child.kill()


def _is_small(job: CompactionJob) -> bool:
    """Whether a job takes less time than the start of a process."""
    size = sum(spec.end for spec in job.segments)
    records = sum(spec.after.offset - spec.header.before.offset for spec in job.segments)
    size_max = FEW_RECORDS_BYTES if records <= FEW_RECORDS else SMALL_BYTES
    return job.hidden is None and size <= size_max


def _compact_small(job: CompactionJob) -> CompactionResult | None:
    try:
        return compact(RealDisk(), job)
    except Exception as error:  # noqa: BLE001 - as in a child, no failure may end the shard
        log.warning("Compaction of log %s gave up: %s", job.log_id, error)
        return None


def main() -> int:
    """Read a job from standard input, run it, and write the result to standard output."""
    system.lower_priority(NICE)
    try:
        result = compact(RealDisk(), decode_job(sys.stdin.buffer.read()))
    except (AegisError, msgspec.MsgspecError, OSError) as error:
        sys.stderr.write(f"{error}\n")
        return 1
    sys.stdout.buffer.write(encode(result))
    return 0


if __name__ == "__main__":
    sys.exit(main())
