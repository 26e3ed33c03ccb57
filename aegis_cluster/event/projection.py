"""Projections: tables or states that are built from events, with each event applied exactly once.

The position of a projection is written in the same transaction as its results, so a crash keeps
both or neither. Its tables are in a *target*; a SQLite file or PostgreSQL, which several
projections may share. A higher `revision` rebuilds them from the first event. But they may be the
only copy of events that the store has lost, and then only `rebuild` empties them.

    class Balances(Projection):
        name, streams = "balances", "account-*"

        def create(self, db):
            db.execute("CREATE TABLE balance (account TEXT PRIMARY KEY, amount REAL)")

        def apply(self, event, db):
            db.execute("INSERT INTO balance VALUES (?, ?) ON CONFLICT DO UPDATE SET …", …)

    async with ProjectionRunner(store, Balances(), "views.sqlite") as running:
        await running.catch_up()             # then: running.query("SELECT …")
        await running.run()                  # continues until it is cancelled
"""

from __future__ import annotations

import asyncio
import logging
import math
import re
from collections.abc import AsyncGenerator, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, Self, cast

from msgspec.structs import replace

from aegis_cluster.basics import arguments
from aegis_cluster.basics.concurrency.failure import FirstError
from aegis_cluster.basics.options import invalid_option
from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.client.connection.dry_run import end_dry_run_at
from aegis_cluster.client.connection.retries import RESTART_BACKOFF, retry_transient
from aegis_cluster.client.health import Health
from aegis_cluster.client.outdated import removed_option
from aegis_cluster.client.plans import OnEdit, Planner, checked_on_edit, with_replaced
from aegis_cluster.client.read.checkpoint import Checkpoint
from aegis_cluster.client.running_code import running_code
from aegis_cluster.client.service import BackgroundPart, Service
from aegis_cluster.client.session import BackgroundActivity
from aegis_cluster.client.user_functions import call, discard_result
from aegis_cluster.databases import positions
from aegis_cluster.databases.address import ALLOWED, Address, DatabaseLocation
from aegis_cluster.databases.errors import (
    with_driver_class,
)
from aegis_cluster.databases.names import name_of, short
from aegis_cluster.errors import (
    Misuse,
    OffsetOutOfRange,
    SourceUnavailable,
    TopicExists,
)
from aegis_cluster.event.names import Filter, check_synchronous
from aegis_cluster.event.postgres_target import PostgresTarget
from aegis_cluster.event.projections import dead_letters, skips
from aegis_cluster.event.projections.base import (
    GET_STATE,
    Projection,
    StateProjection,
)
from aegis_cluster.event.projections.continuity import ProjectionContinuity, obstacle_to_rebuild
from aegis_cluster.event.projections.edits import EditRules
from aegis_cluster.event.projections.planner import ProjectionPlanner
from aegis_cluster.event.projections.staged_rebuild import StagedRebuild
from aegis_cluster.event.projections.target_calls import TargetCalls
from aegis_cluster.event.projections.writer import (
    ProjectionWriter,
    RepeatTransaction,
    TargetWentBack,
    renaming_refusal,
)
from aegis_cluster.event.state import unpacked
from aegis_cluster.event.store import EventStore
from aegis_cluster.event.subscription import Position, is_at_end
from aegis_cluster.event.target import BuiltinTarget, SQLiteTarget, Target
from aegis_cluster.host.loop_thread import in_thread_to_end
from aegis_cluster.wire.copies import copy_value
from aegis_cluster.wire.messages.reports import ConsumerIdentity, Report

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.event.model import Event
    from aegis_cluster.event.projections.decoding import Decoding
    from aegis_cluster.event.subscription import EventSubscription
    from aegis_cluster.ids import TopicPartition

    Progress = Callable[[int, int], object]


EVENTS_PER_COMMIT: Final = 1_000
PASS_S: Final = 1.0
"""The interval at which the checkpoint passes events of other streams, before they expire."""
LIVE_S = 0.5
"""The interval at which `live` looks for the commits of other runners."""

log = logging.getLogger(__name__)


class _Closed(Exception):
    """The engine was closed during a rebuild, whose tables are not complete."""


def _target_of(given: Any) -> Target:
    if hasattr(given, "note_progress"):
        return cast("Target", given)
    if (address := Address.of(given)) is None:
        raise Misuse(f"target is a {type(given).__name__} that names no database; give {ALLOWED}.")
    if not address.is_postgres:
        return SQLiteTarget(address.place)
    target = PostgresTarget(address.place)
    target._address = address  # noqa: SLF001
    return target


class ProjectionRunner(BackgroundPart, BackgroundActivity):
    """Runs a projection on a target; an async context manager. Several runners may run the same
    projection at the same time.

    target: the path of a SQLite file, a `postgresql://` address, or a `Target`.
    on_error: what to do with an event at which `apply` fails. `"stop"` raises its error; `"skip"`
        undoes its writes and logs it; `"dead_letter"` also sends it to the topic `dead_letter`, by
        default `<name>.dead`.
    on_edit: an edit of the projection or of the upcasters rebuilds the tables, if the store has all
        their events. With `"refuse"`, that takes a higher `revision`. With `"rebuild"`, erased,
        deleted and truncated events do not prevent it.
    keep: the edit after which the rows are still right, as a refusal has named it.

    Raises `ConfigError`, and `Misuse` for a projection without a name or with async methods.
    """

    @removed_option("strict_upcasters", "an edited upcaster now always counts")
    def __init__(
        self,
        store: EventStore,
        projection: Projection,
        target: DatabaseLocation | Target,
        *,
        on_error: Literal["stop", "skip", "dead_letter"] = "stop",
        dead_letter: str | None = None,
        on_edit: OnEdit = None,
        keep: str | Collection[str] = (),
    ) -> None:
        if not hasattr(store, "info"):
            arguments.instance(store, EventStore, "store", "give an aegis_cluster.event.EventStore")
        if isinstance(projection, type) or not hasattr(projection, "apply"):
            arguments.instance(projection, Projection, "projection", "give a Projection object")
        if on_error not in ("stop", "skip", "dead_letter"):
            raise invalid_option("on_error", on_error, "'stop', 'skip' or 'dead_letter'")
        if dead_letter is not None and on_error != "dead_letter":
            raise invalid_option(
                "dead_letter", dead_letter, "None, except with on_error='dead_letter'"
            )
        on_edit = checked_on_edit(on_edit)
        self._target = _target_of(target)
        if not projection.name:
            raise Misuse(f"{type(projection).__name__} needs a `name`, by which it is found again.")
        check_synchronous(projection, "create", "drop", "apply", "key", "begin", "fold")
        self._store = store
        self._projection = projection
        self._builtin = self._target if isinstance(self._target, BuiltinTarget) else None
        self._on_error = on_error
        self._accepts_late_start = False
        """Whether the user has accepted that the store's oldest events are gone."""
        self._is_compared = False
        """Whether the start has looked for edits. Only it may rebuild, or two running versions
        would take turns."""
        self._dead_topic = dead_letter or re.sub(r"[^A-Za-z0-9._-]", "-", projection.name) + ".dead"
        self._stamp: tuple[float, object] = (-math.inf, None)
        """When `live` has last polled the target, and the result of `_last_commit` then."""
        self._warning = RepeatedWarning(log)
        self._news = asyncio.Event()
        """Set at the next commit, and then replaced by a new event."""
        self._failure = FirstError(self.label, log)
        self._is_open = False
        self._database = name_of(self._target)
        name = f"{projection.name}@{short(self._database)}"
        self._subject = ConsumerIdentity("projection", store.topic, name)
        self._reads: Collection[int] | None = None
        """The partitions with its events, once it has begun to read."""
        self._calls = TargetCalls(
            self._target, projection.name, store, self._subject, self._warning
        )
        self._writer = ProjectionWriter(
            store,
            projection,
            self._target,
            on_error=on_error,
            rules=EditRules(projection, on_edit, [keep] if isinstance(keep, str) else [*keep]),
        )
        self._continuity = ProjectionContinuity(store, projection)
        self._staging = StagedRebuild.of(self._target, self._writer, self._calls, self._warning)

    def __repr__(self) -> str:
        return f"<{self.label}>"

    @property
    def label(self) -> str:
        """The name in logs and errors."""
        return f"ProjectionRunner {self._projection.name}"

    @property
    def applied(self) -> int:
        """The number of events that were applied since the runner was opened or rebuilt."""
        return self._writer.applied

    @applied.setter
    def applied(self, count: int) -> None:
        self._writer.applied = count

    @property
    def skipped(self) -> int:
        """The number of applied events at which `apply` has failed; see `on_error`."""
        return self._writer.skipped

    @skipped.setter
    def skipped(self, count: int) -> None:
        self._writer.skipped = count

    async def __aenter__(self) -> Self:
        end_dry_run_at(self)
        try:
            with self._store.engine.session.reporter.starting(self._subject, self._current_report):
                await self._calls.once(self._target.open)
                if (
                    not await self._calls.retrying(self._writer.load_position)
                    and await self._objection() is None
                ):
                    await self._calls.retrying(self._writer.begin)
        except BaseException as error:
            if self._builtin is not None and isinstance(error, Exception):
                with suppress(Exception):  # the first error says what is wrong
                    await self._calls.once(self._builtin.undo_open)
            self._target.close()
            raise
        self._is_open = True
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_open = False
        await self._calls.once(self._target.close)

    @property
    def position(self) -> Position:
        """The position after the last event that is applied and committed."""
        return Position.of({n: at for n, at in self._writer.checkpoint.offsets.items() if at})

    def query(self, sql: str, parameters: Any = ()) -> list[tuple[Any, ...]]:
        """Committed rows of the target's tables, through a separate connection. Raises
        `SourceUnavailable` during an outage."""
        try:
            return self._target.query(sql, parameters)
        except SourceUnavailable as error:
            raise with_driver_class(error.__cause__, error) from error.__cause__

    def live(self, sql: str, parameters: Any = ()) -> AsyncGenerator[list[tuple[Any, ...]]]:
        """Return the rows of a query now, and again whenever a commit of any runner changes them.
        The iteration waits through outages, and does not end automatically."""
        return self._live(sql, copy_value(parameters))

    async def _live(self, sql: str, parameters: Any) -> AsyncGenerator[list[tuple[Any, ...]]]:
        shown: list[tuple[Any, ...]] | None = None
        while True:
            news = self._news
            stamp = await self._last_commit()
            try:
                query = partial(self.query, sql, parameters)
                rows = await in_thread_to_end(query) if self._calls.is_remote else query()
            except SourceUnavailable:
                await asyncio.sleep(RESTART_BACKOFF.pause_s(0))
                continue
            if rows != shown:
                shown = rows
                yield copy_value(rows)
            while not news.is_set() and stamp == await self._last_commit():
                with suppress(TimeoutError):
                    async with asyncio.timeout(LIVE_S):
                        await news.wait()

    async def _last_commit(self) -> object:
        """Return a value that changes with the commits of all runners. Callers share one poll."""
        now = asyncio.get_running_loop().time()
        if self._is_open and now >= self._stamp[0] + LIVE_S:
            look = partial(self._target.progress, self._projection.name)
            self._stamp = now, self._stamp[1]
            with suppress(SourceUnavailable):
                self._stamp = (
                    now,
                    await self._calls.once(self._builtin.stamp if self._builtin else look),
                )
        return self._stamp[1]

    def state(self, key: str) -> Any:
        """The state of one key of a `StateProjection`; None if there was no event for it."""
        rows = self.query(self._states()._sql(GET_STATE, self._target), (key,))  # noqa: SLF001
        return unpacked(rows[0][0]) if rows else None

    def states(self) -> dict[str, Any]:
        """All states of a `StateProjection`, by key."""
        rows = self.query(f"SELECT key, state FROM {self._states().table}")
        return {key: unpacked(state) for key, state in rows}

    def _states(self) -> StateProjection:
        if not isinstance(self._projection, StateProjection):
            raise Misuse("Cannot read states, since this is no StateProjection. Use `query`.")
        return self._projection

    async def catch_up(self, progress: Progress | None = None) -> int:
        """Apply all events that exist now, and return their number.

        progress: called with the number of finished offsets and the total number.

        Raises `OffsetOutOfRange` if the store has lost events that the tables have or need;
        `Misuse` if they are of a higher revision; `Corruption`, `RequestTimeout`.
        """
        before = self.applied
        ends = await self._store.ends() if progress is not None else {}
        await self._follow(progress, ends, live=False)
        return self.applied - before

    async def run(self) -> None:
        """Apply stored and new events, until the engine is closed or the call is cancelled."""
        session = self._store.engine.session
        methods = [getattr(self._projection, name, None) for name in ("apply", "key", "fold")]
        noted = running_code(session, f"Projection {self._subject.name}", methods)
        with session.work.having(self), self._failure.reporting(), noted:
            await self._follow(None, {}, live=True)

    def _as_service(self) -> Service:
        """Return the object by which a `Background` runs this projection."""
        return ProjectionService(self)

    def _planners(self) -> Sequence[Planner]:
        """Return the object by which `aegis plan` checks this projection."""
        return [ProjectionPlanner(self._store, self._target, self._writer)]

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        """Whether the last `run` has not failed, and the target answers."""
        return Health.of(self._failure.reason or self._calls.outage)

    async def _is_idle(self, ends: Mapping[TopicPartition, int]) -> bool:
        if self._staging and self._staging.is_active:
            return False
        chosen = Filter.of(self._projection.streams, self._projection.event_types)
        return await is_at_end(self._store, chosen, self._writer.checkpoint)

    async def rebuild(self, progress: Progress | None = None) -> int:
        """Create the tables again, and apply all events; see `catch_up`. In PostgreSQL, the old
        tables answer until the new ones are complete."""
        self._accepts_late_start = True
        await self._calls.retrying(partial(self._writer.begin, force=True))
        return await self.catch_up(progress)

    async def accept_loss(self) -> None:
        """Keep the tables although the store has lost events, and continue with the oldest event
        that was appended after theirs. Raises `OffsetOutOfRange` if that is unknown."""
        await self._require_revision()
        self._accepts_late_start = True
        begin = self._writer.checkpoint
        status = await self._continuity.status(begin)
        if status.next is None:
            raise self._continuity.loss_error(status)
        if status.reason:
            log.info("Projection %r continues. %s", self._projection.name, status.reason)
            await self._calls.retrying(self._writer.apply, [], begin, status.next)

    def _current_report(self) -> Report:
        at = self._writer.checkpoint.offsets
        reads = self._reads
        is_partial = Filter.of(self._projection.streams, None).name is not None
        if reads is not None and not is_partial:
            reads = sorted({*reads, *at})  # the store may have got further partitions
        return Report(
            "waiting" if self._calls.outage else "running",
            self._calls.outage,
            writes=(self._dead_topic,) if self._on_error == "dead_letter" else (),
            sinks=(self._database,),
            offsets=None if reads is None else tuple((n, at.get(n, 0)) for n in reads),
            is_partial=is_partial,
        )

    async def _follow(self, progress: Progress | None, ends: dict[int, int], *, live: bool) -> None:
        with self._store.engine.session.reporter.running(self._subject, self._current_report):
            await self._keep_following(progress, ends, live=live)

    async def _keep_following(
        self, progress: Progress | None, ends: dict[int, int], *, live: bool
    ) -> None:
        name = self._projection.name
        catch_up = partial(self._subscribe, progress, ends, live=False)
        staging = self._staging
        while True:
            try:
                await self._require_revision()
                if not self._is_compared:
                    await self._follow_edits()
                await (
                    retry_transient(self._send_dead_letters) if live else self._send_dead_letters()
                )
                if staging and staging.is_active:
                    await staging.rehearse()
                while staging and staging.is_active:
                    switch = partial(staging.switch, catch_up, EVENTS_PER_COMMIT)
                    await (retry_transient(switch) if live else switch())
                await self._subscribe(progress, ends, live=live)
            except TargetWentBack:
                log.info("The target of projection %r has lost its last rebuild.", name)
                continue
            except _Closed:
                pass
            return

    async def _follow_edits(self) -> None:
        """Act on the edits that were made without a new revision."""
        writer = self._writer
        stored = await self._calls.retrying(writer.stored_decoding) or writer.decoding
        current = writer.decoding
        if writer.rules.changes(stored, current, frozenset()):
            position = str(writer.checkpoint)
            obstacle = await obstacle_to_rebuild(
                writer.rules, self._target, self._continuity, position
            )
            verdict = writer.rules.judge(stored, current, frozenset(), position, obstacle)
            if verdict.action == "refuse":
                raise Misuse(verdict.refusal)
            replaced = with_replaced(stored.replaced, stored.version, current.version)
            if verdict.action == "rebuild":
                log.info("Projection %r was edited, and is rebuilt.", self._projection.name)
                await self._calls.retrying(partial(writer.begin, force=True, replaced=replaced))
            else:
                needed = stored.needed & current.needed
                accepted = replace(current, needed=needed, met=stored.met, replaced=replaced)
                await self._calls.retrying(writer.change_note, lambda *_: accepted)
        elif await self._calls.retrying(writer.has_outdated_note):
            await self._calls.retrying(writer.change_note, lambda noted, _: noted)
        self._is_compared = True

    async def _subscribe(
        self, progress: Progress | None, ends: dict[int, int], *, live: bool
    ) -> None:
        """Apply events from the projection's present position until the subscription ends."""
        streams = self._projection.streams
        types = self._projection.event_types
        is_done = False
        while not is_done:
            await (retry_transient(self._check_start) if live else self._check_start())
            begin = self._writer.checkpoint
            try:
                async with self._store.subscribe(
                    streams, event_types=types, position=begin, live=live, order="global"
                ) as events:
                    is_done = await self._apply_all(events, begin, progress, ends)
            except OffsetOutOfRange as error:
                if "continuity" not in error.details:
                    raise
                await self._calls.retrying(
                    self._writer.load_position
                )  # another runner may have been in time
                if (status := await self._continuity.status(self._writer.checkpoint)).reason:
                    raise self._continuity.loss_error(status) from None

    async def _apply_all(
        self,
        events: EventSubscription,
        begin: Checkpoint,
        progress: Progress | None,
        ends: dict[int, int],
    ) -> bool:
        """Apply the events of a subscription. Returns False if another runner has moved the
        projection, so that these events are not the next ones."""
        now = asyncio.get_running_loop().time
        look_at = now() + positions.LOSS_CHECK_INTERVAL_S
        while True:
            polled = await events._poll_whole(EVENTS_PER_COMMIT, PASS_S)  # noqa: SLF001
            end = events.checkpoint
            is_done = events.has_ended and not polled
            if end != begin or is_done:
                is_next = await self._apply_or_skip(polled, begin, end)
                self._news.set()
                self._news = asyncio.Event()
                look_at = now() + positions.LOSS_CHECK_INTERVAL_S
                if not is_next:
                    return False
                await self._report(progress, ends)
                begin = end
            elif self._calls.is_remote and now() >= look_at:
                if not await self._calls.retrying(self._writer.is_at, begin):  # after a failover
                    return False
                look_at = now() + positions.LOSS_CHECK_INTERVAL_S
            if is_done:
                if events._closed and self._staging and self._staging.is_active:  # noqa: SLF001
                    raise _Closed
                return True

    async def _apply_or_skip(self, events: list[Event], begin: Checkpoint, end: Checkpoint) -> bool:
        self._writer.failed = {}
        while True:
            try:
                is_next = await self._calls.retrying(self._writer.apply, events, begin, end)
            except RepeatTransaction:
                continue
            except Exception:
                if await self._is_named_to_skip():
                    continue
                await self._note_failure()
                raise
            if is_next:
                for failed in self._writer.failed.values():
                    self._writer.skipped += 1
                    text = f"Projection {self._projection.name!r} skips {failed}: {failed.error}"
                    self._warning.warn("skips", text)
                    self._store.engine.session.reporter.error(self._subject, text)
            if is_next and self._writer.failed:
                await retry_transient(self._send_dead_letters)
            return is_next

    async def _note_failure(self) -> None:
        """Record that `apply` has stopped the projection, so that its correction may go on."""
        has_failed, self._writer.has_failed = self._writer.has_failed, False
        if has_failed:
            with suppress(Exception):  # the failure itself is reported
                await self._calls.once(
                    partial(
                        self._writer.change_note,
                        lambda noted, at: replace(noted, failed_at=str(Checkpoint.of(at))),
                    )
                )

    async def _is_named_to_skip(self) -> bool:
        """Whether `aegis event skip` has named the event at which it has just failed."""
        event_id = self._writer.stopped_at
        self._writer.stopped_at = ""
        if not event_id or self._builtin is None:
            return False
        self._writer.skips = await self._calls.retrying(
            skips.stored, self._builtin, self._projection.name
        )
        return event_id in self._writer.skips

    async def _send_dead_letters(self) -> None:
        if self._on_error == "dead_letter" and (
            failed := await self._calls.retrying(self._writer.unsent.read)
        ):
            with suppress(TopicExists):
                await self._store.engine.create_topic(self._dead_topic, partitions=1)
            await dead_letters.publish(self._store, self._dead_topic, self._projection.name, failed)
            await self._calls.retrying(self._writer.unsent.remove, failed)

    async def _how_built(self) -> Decoding | None:
        """Open the target for a moment, to return how its tables were built."""
        try:
            await self._calls.once(self._target.open)
            return await self._calls.retrying(self._writer.stored_decoding)
        finally:
            await self._calls.once(self._target.close)

    async def _report(self, progress: Progress | None, ends: dict[int, int]) -> None:
        if progress is not None:
            offsets = self._writer.checkpoint.offsets
            done = sum(min(offsets.get(partition, 0), end) for partition, end in ends.items())
            await call(discard_result, progress, done, sum(ends.values()))

    # ---- whether the tables fit the store and the program

    async def _require_revision(self) -> None:
        """Entering raises nothing, because `rebuild` has to be possible."""
        while not await self._calls.retrying(self._writer.load_position):
            if (objection := await self._objection()) is not None:
                raise objection
            await self._calls.retrying(self._writer.begin)

    async def _objection(self) -> Misuse | OffsetOutOfRange | None:
        """The error, if this revision may not replace the stored one without a `rebuild`."""
        name = self._projection.name
        if (stored := await self._calls.retrying(self._target.progress, name)) is None:
            rows = await self._calls.retrying(self._builtin.all_rows) if self._builtin else {}
            refusal = renaming_refusal(self._writer, rows)
            return Misuse(refusal) if refusal else None
        return await self._continuity.objection(stored)

    async def _check_start(self) -> None:
        self._reads = await self._continuity.partitions()
        if not (self._writer.checkpoint.points or self._accepts_late_start) and (
            refusal := await self._continuity.refusal_to_begin()
        ):
            raise OffsetOutOfRange(refusal)


class ProjectionService(Service):
    """Runs a projection, and opens its runner unless the application has."""

    def __init__(self, runner: ProjectionRunner) -> None:
        super().__init__(runner.label, runner._store.engine)  # noqa: SLF001
        self.runner = runner

    async def start(self, engine: StreamingEngine) -> None:
        if not self.runner._is_open:  # noqa: SLF001
            await self.block.enter_async_context(self.runner)

    async def wait(self) -> None:
        await self.runner.run()

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        return await self.runner.healthy(timeout=timeout)
