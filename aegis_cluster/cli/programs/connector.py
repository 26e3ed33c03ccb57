"""The program of `aegis cdc run`: a connector, with the mirrors and publishers of its file."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from signal import SIGINT
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.background.discovery import FoundParts
from aegis_cluster.basics.concurrency.failure import suppress_failure_logs
from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.basics.concurrency.waiting import to_next_multiple
from aegis_cluster.cdc import planners_of
from aegis_cluster.cdc.bad_changes import skip_command
from aegis_cluster.cdc.configuration import load_connector
from aegis_cluster.cdc.engine import CDCEngine, log
from aegis_cluster.cli.output.bars import ProgressBars
from aegis_cluster.cli.output.terminal import note, say
from aegis_cluster.cli.runner.program import SIGNALLED, Program
from aegis_cluster.client.service import Service
from aegis_cluster.errors import AegisError

if TYPE_CHECKING:
    from pathlib import Path

    from aegis_cluster import StreamingEngine
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.cdc.configuration import ConnectorConfig
    from aegis_cluster.cdc.feed_follower import FeedFollower
    from aegis_cluster.cli.runner.program import Host
    from aegis_cluster.client.health import Health

LOOK_S: Final = 0.2
"""The interval at which the connector's state is polled."""


class ConnectorProgram(Program):
    """Runs the connector of a file.

    skip: the ids of bad changes to continue without.
    """

    def __init__(self, file: Path, skip: Sequence[str]) -> None:
        super().__init__(str(file))
        self.files = [file]
        self._file = file
        self._skip = skip

    def load(self) -> None:
        self._config = load_connector(self._file)

    async def run(self, engine: StreamingEngine, host: Host) -> None:
        config = self._config
        capture = CDCEngine(
            engine,
            config.source,
            topic=config.topic,
            tables=config.tables,
            skip=[*config.skip, *self._skip],
            verify=config.verify,
        )
        with suppress_failure_logs(log):
            followers = [
                Follower(capture, name, make, self.name)
                for name, make in _followers(capture, config, self._skip)
            ]
            try:
                await host.serve(engine, [ShownCapture(capture, config)], followers)
            except AegisError as error:
                if command := skip_command(self.name, error):
                    error.add_note(command)
                raise
        say(f"feed {capture.feed}: stopped")

    async def find_parts(self, engine: StreamingEngine) -> FoundParts:
        return FoundParts([*planners_of(self._config, engine)])

    def exit_code(self, signal: int, *, was_ready: bool) -> int:
        return SIGNALLED + signal if signal == SIGINT or not was_ready else 0


def _followers(
    capture: CDCEngine, config: ConnectorConfig, skip: Sequence[str]
) -> Iterator[tuple[str, Callable[[], FeedFollower]]]:
    for mirror in config.mirrors:
        apply = partial(
            capture.apply_to,
            mirror.target,
            mirror.tables,
            skip=[*mirror.skip, *skip],
            on_error=mirror.on_error,
            dead_letter=mirror.dead_letter,
            accept_loss=mirror.accept_loss,
            keep_columns=mirror.keep_columns,
        )
        yield f"the mirror in {mirror.name}", apply
    for outbox in config.outboxes:
        yield f"the router of {outbox.table}", partial(capture.outbox, outbox)
    if config.debezium is not None:
        form = replace(config.debezium, skip=[*config.debezium.skip, *skip])
        yield "publishing for Debezium", partial(capture.debezium, form)


class ShownCapture(Service):
    """Runs the connector, and shows what it does."""

    def __init__(self, capture: CDCEngine, config: ConnectorConfig) -> None:
        super().__init__(capture.label)
        self._capture = capture
        self._config = config

    async def start(self, engine: StreamingEngine) -> None:
        await self.block.enter_async_context(self._capture)
        await self.block.enter_async_context(background_tasks(self._report(), self._check_names()))

    async def wait(self) -> None:
        await self._capture.stopped()

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        return await self._capture.healthy(timeout=timeout)

    async def _report(self) -> None:
        """Print a line when its role or error changes, and show a bar during a snapshot."""
        capture = self._capture
        last = None
        with ProgressBars("rows") as bars:
            while True:
                state = capture.state
                if (
                    state is not None
                    and state.role != "stopped"
                    and (state.role, state.error) != last
                ):
                    last = (state.role, state.error)
                    reason = f": {state.error}" if state.error else ""
                    say(f"feed {capture.feed}: {state.role}{reason}")
                if (progress := capture.progress()) is None:
                    bars.clear()
                else:
                    bars.show(progress.table, progress.rows, progress.estimate)
                await asyncio.sleep(to_next_multiple(LOOK_S))

    async def _check_names(self) -> None:
        """Warn while a mirror or outbox names a table that is not captured. It may come later."""
        capture = self._capture
        checked = None
        while True:
            connector = capture._connector  # noqa: SLF001
            tables = connector.tables if connector else None
            if tables and tables is not checked:
                checked = tables
                capture._warn("names", self._config.unmatched(tables))  # noqa: SLF001
            await asyncio.sleep(to_next_multiple(LOOK_S))


class Follower(Service):
    """Runs a mirror or a publisher, and shows its errors in the connector's state.

    file: that of the connector.
    """

    running: FeedFollower

    def __init__(
        self, capture: CDCEngine, name: str, make: Callable[[], FeedFollower], file: str = "FILE"
    ) -> None:
        super().__init__(name)
        self._file = file
        self._capture = capture
        self._make = make
        self._said = ""

    async def start(self, engine: StreamingEngine) -> None:
        self.block.push(self._ended)
        follower = self.running = await self.block.enter_async_context(self._make())
        follower._failure.on_change = lambda _: None  # it gets the name from the file  # noqa: SLF001
        follower.on_progress = partial(self._warn, None)
        follower.on_problem = lambda error: self._warn(f"{self.name} waits: {error}")

    async def wait(self) -> None:
        await self.running.stopped()

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        return await self.running.healthy(timeout=timeout)

    def _warn(self, warning: str | None) -> None:
        self._capture._warn(self.name, warning)  # noqa: SLF001

    def _ended(self, _kind: Any, error: BaseException | None, _trace: Any) -> None:
        if isinstance(error, Exception):
            warning = f"{self.name} has stopped: {error} {skip_command(self._file, error)}".rstrip()
            self._warn(warning)
            if warning != self._said:
                self._said = warning
                note(f"feed {self._capture.feed}: {warning}")
