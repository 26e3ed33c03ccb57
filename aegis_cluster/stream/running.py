"""Defines the running stream processor that `await processor.start()` returns."""

from __future__ import annotations

import logging
import os
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from aegis_cluster.basics.names import bounded_name
from aegis_cluster.client.fixed_arguments import copies_args
from aegis_cluster.client.service import Service
from aegis_cluster.errors import ProcessingFailed, TopicNotFound, TopologyChanged
from aegis_cluster.host import system
from aegis_cluster.limits import STREAM_FILE_NAME_BYTES_MAX
from aegis_cluster.stream.admin.deploy import deployed, redeployed
from aegis_cluster.stream.admin.failures import note_failure
from aegis_cluster.stream.common.pool import check_program
from aegis_cluster.stream.deployments.application import Application
from aegis_cluster.stream.runtime.reporting import report_of, subject_of
from aegis_cluster.stream.runtime.worker import StreamWorker
from aegis_cluster.stream.stores.sqlite_store import StateFolder
from aegis_cluster.stream.stores.state import key_order
from aegis_cluster.stream.stores.state_queries import StateQuery
from aegis_cluster.wire.copies import copy_value
from aegis_cluster.wire.values import plain_key

if TYPE_CHECKING:
    from aegis_cluster.basics.concurrency.failure import FirstError
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.client.health import Health
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.stream.deployments.layout import TopicLayout
    from aegis_cluster.stream.settings import ProcessorSettings
    from aegis_cluster.stream.stores.changelog import Progress
    from aegis_cluster.stream.topology import Topology

LOG = logging.getLogger(__name__)


class Running(StreamWorker):
    """A processor that runs until `stop`. Used as an async context manager, it stops at the end of
    the block."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def _redeploy(self) -> TopicLayout:
        return await redeployed(self._tasks.engine, self._tasks.layout, self._tasks.settings)

    async def _after_failure(self, failure: FirstError) -> None:
        engine, layout = self._tasks.engine, self._tasks.layout
        if isinstance(failure.error, ProcessingFailed) and "skip" in failure.error.details:
            await note_failure(engine, layout, failure.error)
        elif isinstance(failure.error, TopicNotFound):  # a later version may have deleted it
            try:
                await Application(engine, self._tasks.application_id).require(layout.deployment)
            except TopologyChanged as error:
                failure.error = error

    @copies_args(key=copy_value)
    async def query(
        self, key: Any, step: str | None = None, *, timeout: Timeout = None
    ) -> dict[str, Any]:
        """Return the state for a key, by step: the value of a table, the current result of an
        aggregate, or the current results of open windows by their start in milliseconds.

        step: return only the state of this step. All processes of the application are asked. The
            state may not be committed yet.

        Raises `RequestTimeout`, which names the tasks that did not answer; once the processor has
        stopped, the error that stopped it, or `Misuse`.
        """
        results: dict[str, Any] = {}
        for part in await self._ask(StateQuery("key", [plain_key(key)], step), timeout):
            results |= part
        return results

    @copies_args(low=copy_value, high=copy_value)
    async def range(
        self,
        low: Any = None,
        high: Any = None,
        step: str | None = None,
        *,
        timeout: Timeout = None,
    ) -> dict[str, dict[Any, Any]]:
        """Return the state of tables and of aggregates without windows for all keys from `low` to
        `high`, both included, in order, by step. None: no limit. This call reads every key.
        Otherwise it works as `query`."""
        entries: dict[str, list[Any]] = {}
        for part in await self._ask(
            StateQuery("range", [plain_key(low), plain_key(high)], step), timeout
        ):
            for name, rows in part.items():
                entries.setdefault(name, []).extend(rows)
        return {
            name: dict(sorted(rows, key=lambda row: key_order(row[0])))
            for name, rows in entries.items()
        }


class ProcessorService(Service):
    """Runs a processor.

    start: starts it on an engine.
    """

    running: Running

    def __init__(
        self, application_id: str, start: Callable[[StreamingEngine], Awaitable[Running]]
    ) -> None:
        super().__init__(f"StreamProcessor {application_id}")
        self._start = start

    async def start(self, engine: StreamingEngine) -> None:
        self.running = await self.block.enter_async_context(await self._start(engine))

    async def wait(self) -> None:
        await self.running.wait()

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        return await self.running.healthy(timeout=timeout)


async def start(
    topology: Topology,
    settings: ProcessorSettings,
    engine: StreamingEngine,
    on_restore: Callable[[str, Progress], object] | None = None,
) -> Running:
    """Start a processor. Raises the errors of `StreamProcessor.start`."""
    # Steps that use a process pool need a program with a `__main__` guard.
    if topology.has_pool:
        check_program()
    # Report a failed start to monitoring, where `subject_of` identifies this processor.
    with engine.session.reporter.starting(
        subject_of(topology), lambda: report_of(topology, settings)
    ):
        layout = await deployed(engine, topology, settings)
    directory = state_directory(engine, topology.application_id, settings.state_dir)
    is_temporary = directory == temporary_state_directory(engine, topology.application_id)
    if topology.views and is_temporary and not settings.state_dir:
        directory = _durable_if_writable(engine, topology.application_id) or directory
    state_folder = StateFolder(directory)
    running = Running(engine, layout, settings, folder=state_folder, on_restore=on_restore)
    await running._start()  # noqa: SLF001
    return running


def state_directory(
    engine: StreamingEngine, application_id: str, state_dir: str | Path | None = None
) -> Path:
    """Return the directory with the state files of an application's workers on this machine."""
    if not state_dir and engine._node is not None:  # it is copied and deleted with the logs  # noqa: SLF001
        return embedded_state_directory(engine._node.path, application_id)  # noqa: SLF001
    folder = bounded_name(application_id, bytes_max=STREAM_FILE_NAME_BYTES_MAX)
    return Path(state_dir or _default_dir(), engine.cluster.metadata.cluster_id, folder)


def embedded_state_directory(data: str | Path, application_id: str) -> Path:
    """Return the state directory of workers whose engine has opened this data directory."""
    return Path(data, "streams", bounded_name(application_id, bytes_max=STREAM_FILE_NAME_BYTES_MAX))


def temporary_state_directory(engine: StreamingEngine, application_id: str) -> Path:
    """Return the state directory of workers with neither a `state_dir` nor an embedded engine."""
    return state_directory(engine, application_id, _default_dir())


def durable_state_directory(engine: StreamingEngine, application_id: str) -> Path:
    """Return the default for workers with views, whose files take long to build again."""
    return state_directory(engine, application_id, _durable_dir())


def _durable_if_writable(engine: StreamingEngine, application_id: str) -> Path | None:
    directory = durable_state_directory(engine, application_id)
    with suppress(OSError):
        _durable_dir().mkdir(0o700, parents=True, exist_ok=True)
        if os.access(_durable_dir(), os.W_OK):
            return directory
    LOG.warning(
        "%s cannot be written, so the views of %s keep their files in the temporary directory."
        " Give them a state directory.",
        _durable_dir(),
        application_id,
    )
    return None


def _durable_dir() -> Path:
    home = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return Path(home, "aegis-streams")


def _default_dir() -> Path:
    return Path(tempfile.gettempdir()) / f"aegis-streams-{system.user_id()}"
