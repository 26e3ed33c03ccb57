"""Helper threads for a shard's blocking disk work.

One thread syncs the journal, one writes checkpoints, one reads from disk, and one compacts logs.
Each request to remote storage has its own.

Results return through a queue, and a pipe wakes the shard's loop. Errors that a job expects are
part of its result. Any exception that it raises is raised again on the owner's thread, which ends
the process.
"""

from __future__ import annotations

import queue
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from aegis_cluster.host.inbox import Inbox
from aegis_cluster.host.node_thread import NodeThread

if TYPE_CHECKING:
    Job = Callable[[], Any]
    Done = Callable[[Any], None]


class Workers:
    """Named threads with a queue each, which all return their results to one owner."""

    def __init__(self, *names: str) -> None:
        self._results: Inbox[tuple[Done, Any, BaseException | None]] = Inbox()
        self._jobs: dict[str, queue.SimpleQueue[tuple[Job, Done] | None]] = {}
        self._threads: list[NodeThread] = []
        for name in names:
            jobs = self._jobs[name] = queue.SimpleQueue()
            thread = NodeThread(target=self._run, args=(jobs,), name=name, daemon=True)
            self._threads.append(thread)
            thread.start()

    @property
    def fd(self) -> int:
        """A descriptor that is readable while there are results."""
        return self._results.fileno()

    def submit(self, name: str, job: Job, done: Done) -> None:
        """Run `job` on the named thread. `drain` then passes its result to `done`."""
        self._jobs[name].put((job, done))

    def submit_alone(self, job: Job, done: Done) -> None:
        """Run `job` on a thread of its own, for which neither other jobs nor `close` wait."""
        NodeThread(target=self._run_job, args=(job, done), name="remote", daemon=True).start()

    def drain(self) -> None:
        """Pass on all available results, on the owner's thread. Raises what a job has raised."""
        while (finished := self._results.get(0)) is not None:
            done, result, error = finished
            if error is not None:
                raise error
            done(result)
            del done, result, finished  # see `_run`

    def close(self) -> None:
        """Finish all queued jobs, then end the threads."""
        for jobs in self._jobs.values():
            jobs.put(None)
        for thread in self._threads:
            thread.join()
        self._results.close()

    def _run(self, jobs: queue.SimpleQueue[tuple[Job, Done] | None]) -> None:
        while (item := jobs.get()) is not None:
            self._run_job(*item)
            # A job refers to the files that it used, and a deleted file keeps its disk space while
            # it is open. So no reference may remain while the thread waits for the next job.
            del item

    def _run_job(self, job: Job, done: Done) -> None:
        try:
            self._results.put((done, job(), None))
        except BaseException as error:  # noqa: BLE001 - the owner raises it
            self._results.put((done, None, error))
