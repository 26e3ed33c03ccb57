"""The program of `aegis event project`, which builds tables from an event store by projections."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

import click

from aegis_cluster.basics.concurrency.failure import suppress_failure_logs
from aegis_cluster.cli.connection import print_output
from aegis_cluster.cli.event_store import store_of
from aegis_cluster.cli.loading import load_variable, users_code
from aegis_cluster.cli.output.bars import ProgressBars
from aegis_cluster.cli.output.terminal import note
from aegis_cluster.cli.runner.program import SIGNALLED, Program
from aegis_cluster.errors import Misuse
from aegis_cluster.event import EventStore, PostgresTarget, Projection, ProjectionRunner
from aegis_cluster.event.projection import ProjectionService, log
from aegis_cluster.event.upcaster_notes import upcast_types
from aegis_cluster.monitoring.explain.findings import pluralize

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.cli.runner.program import Host


@dataclass(frozen=True)
class ProjectOptions:
    """The options of the command.

    accept_loss: keep the tables although the store has lost events.
    topic: None if it was left at its default.
    """

    path: str | None
    postgres: str | None
    in_place: bool
    rebuild: bool
    accept_loss: bool
    follow: bool
    store: str | None
    on_error: Literal["stop", "skip", "dead_letter"]
    dead_letter: str | None
    on_edit: Literal["rebuild", "refuse"] | None
    keep: tuple[str, ...]
    topic: str | None
    as_json: bool


def load_projections(target: str) -> list[Projection]:
    """Return the projections in a variable of a user's module. Raises `BadParameter`."""
    loaded = load_variable(target, example="views:balances")
    listed = list(loaded) if isinstance(loaded, list | tuple) else [loaded]
    with users_code(target):
        projections = [given() if isinstance(given, type) else given for given in listed]
    if not listed or not all(isinstance(projection, Projection) for projection in projections):
        raise click.BadParameter(f"{target} is not a Projection or a list of them")
    return projections


class ProjectionsProgram(Program):
    """Runs the projections of a user's module."""

    def __init__(self, target: str, options: ProjectOptions) -> None:
        super().__init__(target)
        self._options = options
        self._services: dict[str, _CatchingUp] = {}

    def load(self) -> None:
        self._projections = load_projections(self.name)
        if self._options.store is not None:
            self._given_store = load_variable(self._options.store, example="app:make_store")

    async def run(self, engine: StreamingEngine, host: Host) -> None:
        options = self._options
        store = await self._store(engine)
        where = f"{self.name} on {options.path or 'PostgreSQL'}"
        with users_code(where), ProgressBars("events") as bars, suppress_failure_logs(log):
            for projection in self._projections:
                runner = self._runner(store, projection)
                if options.store is None:
                    await _require_plain_store(store, runner, projection.name, options.topic)
                self._services[projection.name] = _CatchingUp(
                    runner,
                    options,
                    partial(bars.show, projection.name),
                    is_first=host.reporter.settings.is_first,
                )
            await host.serve(engine, list(self._services.values()))

    def report(self) -> None:
        if self._is_behind:
            return
        applied = {}
        lines = []
        for name, service in self._services.items():
            runner = service.runner
            applied[name] = runner.applied
            skipped = f", {runner.skipped:,} skipped" if runner.skipped else ""
            count = pluralize(runner.applied - runner.skipped, "event")
            lines.append(f"{name}: {count} applied{skipped}.")
        print_output((applied, lines), as_json=self._options.as_json)

    def exit_code(self, signal: int, *, was_ready: bool) -> int:
        is_as_planned = self._options.follow and was_ready and not self._is_behind
        return 0 if is_as_planned else SIGNALLED + signal

    @property
    def _is_behind(self) -> bool:
        return not all(service.has_caught_up for service in self._services.values())

    def _runner(self, store: EventStore, projection: Projection) -> ProjectionRunner:
        options = self._options
        postgres = partial(
            PostgresTarget, options.postgres or "", rebuild_in_place=options.in_place
        )
        return ProjectionRunner(
            store,
            projection,
            options.path or postgres(),
            on_error=options.on_error,
            dead_letter=options.dead_letter,
            on_edit=options.on_edit,
            keep=options.keep,
        )

    async def _store(self, engine: StreamingEngine) -> EventStore:
        topic = self._options.topic
        if self._options.store is None:
            return EventStore(engine) if topic is None else EventStore(engine, topic)
        store = await store_of(self._given_store, engine)
        if topic not in (None, store.topic):
            raise click.UsageError(f"--store reads the topic {store.topic}; leave --topic out.")
        return store


class _CatchingUp(ProjectionService):
    """Applies the stored events with a progress bar.

    is_first: a process that replaces another does not rebuild, or accept a loss, once more.
    """

    def __init__(
        self, runner: ProjectionRunner, options: ProjectOptions, progress: Any, *, is_first: bool
    ) -> None:
        super().__init__(runner)
        self.has_caught_up = False
        self._accepts_loss = options.accept_loss and is_first
        self._rebuilds = options.rebuild and is_first
        self._follows = options.follow
        self._progress = progress

    async def start(self, engine: StreamingEngine) -> None:
        await super().start(engine)
        if self._accepts_loss:
            await self.runner.accept_loss()

    async def wait(self) -> None:
        if self._rebuilds:
            await self.runner.rebuild(self._progress)
        else:
            await self.runner.catch_up(self._progress)
        self.has_caught_up = True
        if self._follows:
            await super().wait()


async def _require_plain_store(
    store: EventStore, runner: ProjectionRunner, name: str, topic: str | None
) -> None:
    """Refuse to read events in another way than the application that has built the tables."""
    stored = await runner._how_built()  # noqa: SLF001
    upcast = await upcast_types(store, store.engine.deadline(None))
    if upcast and not (stored and stored.options):
        raise Misuse(
            f"The application has upcasters for {', '.join(sorted(upcast))}, which projection"
            f" {name!r} would bypass. Name the application's store with --store MODULE:FUNCTION."
        )
    if stored is None:
        note(
            f"An earlier release has built {name}. If its application has upcasters or"
            " subject_keys, give --store."
        )
    elif stored.options or (topic is None and stored.topic != store.topic):
        how = f"with {stored.options}" if stored.options else f"from the topic {stored.topic}"
        raise Misuse(
            f"The tables of projection {name!r} were built {how}, and are unchanged. Name the"
            " application's store with --store MODULE:FUNCTION."
        )
