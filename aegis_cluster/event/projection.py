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
import json
import logging
import math
import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Mapping
from contextlib import nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal, Self, TypeVar, cast

from aegis_cluster import versions
from aegis_cluster.basics import arguments
from aegis_cluster.basics.concurrency.failure import Failure
from aegis_cluster.basics.options import refusal
from aegis_cluster.basics.text.repeated_warnings import RepeatedWarning
from aegis_cluster.client.connection.retries import RESTART, retry_transient
from aegis_cluster.client.health import Health
from aegis_cluster.client.read.checkpoint import Checkpoint
from aegis_cluster.client.read.continuity import check, has_lost_records
from aegis_cluster.client.running_code import running_code
from aegis_cluster.client.service import BackgroundPart, Service
from aegis_cluster.client.session import Work
from aegis_cluster.client.user_functions import as_is, as_nothing, as_value, call, call_plain
from aegis_cluster.databases import positions
from aegis_cluster.databases.address import ALLOWED, Address, Place
from aegis_cluster.databases.catalog import Lost
from aegis_cluster.databases.errors import (
    ErrorCategory,
    also_as,
    classify,
    described,
    is_drivers,
    is_unavailable,
)
from aegis_cluster.databases.names import name_of, short
from aegis_cluster.errors import (
    ConfigError,
    Misuse,
    OffsetOutOfRange,
    SourceUnavailable,
    TopicExists,
)
from aegis_cluster.event.model import copy_event
from aegis_cluster.event.names import Filter, check_plain
from aegis_cluster.event.postgres_target import PostgresConnection, PostgresTarget
from aegis_cluster.event.projections import dead_letters, skips
from aegis_cluster.event.projections.dead_letters import Failed
from aegis_cluster.event.projections.decoding import Decoding, types_in
from aegis_cluster.event.state import BYTES_AS_TEXT, addition_for, packed, packed_for_old, unpacked
from aegis_cluster.event.store import EventStore
from aegis_cluster.event.subscription import Position, is_at_end
from aegis_cluster.event.target import NOT_ITS_OWN, OwnTarget, SQLiteTarget, Target, note_name
from aegis_cluster.host.loop_thread import in_thread_to_end
from aegis_cluster.wire.copies import copy_value
from aegis_cluster.wire.messages.reports import Report, Subject

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.client.read.continuity import CheckpointStatus
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.event.model import Event
    from aegis_cluster.event.subscription import EventSubscription
    from aegis_cluster.ids import TopicPartition

    Progress = Callable[[int, int], object]

T = TypeVar("T")

EVENTS_PER_COMMIT: Final = 1_000
REBUILD_PASSES: Final = 5
"""The most times that a rebuild catches up before other runners have to wait for its end."""
PASS_S: Final = 1.0
"""The interval at which the checkpoint passes events of other streams, before they expire."""
LIVE_S = 0.5
"""The interval at which `live` looks for the commits of other runners."""
_GET_STATE: Final = "SELECT state FROM {} WHERE key = CAST(? AS TEXT)"
_PUT_STATE: Final = (
    "INSERT INTO {} VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET state = excluded.state"
)
_REBUILD: Final = "call `rebuild()`, or run `aegis event project` with --rebuild"

log = logging.getLogger(__name__)


class _NotAsked(Exception):
    """Raised if it is not known yet whether the cluster's release can read a state. Its argument
    is the `Addition` that the state needs."""


class _Closed(Exception):
    """The engine was closed during a rebuild, whose tables are not complete."""


class _WentBack(Exception):
    """The target has lost the commit with which this revision began."""


class _Again(Exception):
    """An event has failed and is to be skipped, so its transaction is repeated."""


def _is_configuration(error: Exception) -> bool:
    return is_drivers(error) and classify(error) is ErrorCategory.CONFIGURATION


def _target_of(given: Any) -> Target:
    if hasattr(given, "note_progress"):
        return cast("Target", given)
    if (address := Address.of(given)) is None:
        raise Misuse(f"target is a {type(given).__name__} that names no database; give {ALLOWED}.")
    if not address.is_postgres:
        return SQLiteTarget(address.place)
    target = PostgresTarget(address.place)
    target._address = address
    return target


class Projection:
    """Base class of projections, which write events to tables.

    name: identifies the projection's progress in the target.
    streams, event_types: the events to apply, as in `EventStore.subscribe`.
    revision: increase it when `create` or `apply` change, so that the projection is rebuilt.
    """

    name: ClassVar[str] = ""
    streams: ClassVar[str] = "*"
    event_types: ClassVar[Collection[str] | None] = None
    revision: ClassVar[int] = 1

    def create(self, db: Any) -> None:
        """Create the tables of the projection.

        db: the target's connection, for SQLite a `sqlite3.Connection`; for PostgreSQL it has
            `execute`, `executemany` and `cursor`.
        """

    def drop(self, db: Any) -> None:
        """Drop the tables of the projection, if they exist."""
        raise NotImplementedError(f"{type(self).__name__} does not say how to drop its tables.")

    def apply(self, event: Event, db: Any) -> None:
        """Write the results of one event, without a commit."""
        raise NotImplementedError(f"{type(self).__name__} does not say how to apply an event.")


class StateProjection(Projection):
    """Folds events into a state for each key, which `running.state(key)` returns.

    A subclass defines `fold`. States are stored in a table of the target, named after the
    projection: as JSON, or as bytes if they contain values that JSON does not have (keys that are
    not text, tuples, sets, times, exact numbers). A state is rejected if it could not be read back
    equal.
    """

    _may_pack: dict[versions.Addition, bool] | None = None
    """Whether the cluster's release can read states that are stored as bytes, as far as that is
    known; None: it reads all."""

    def key(self, event: Event) -> str | None:
        """The key of the state that an event changes, by default its stream; None: no state."""
        return event.aggregate_id

    def begin(self) -> Any:
        """The state before the first event."""
        return {}

    def fold(self, state: Any, event: Event) -> Any:
        """The state after an event."""
        raise NotImplementedError(f"{type(self).__name__} does not say how to fold an event.")

    @property
    def table(self) -> str:
        """The quoted name of its table, which has the columns key and state."""
        return '"' + f"state of {self.name}".replace('"', '""') + '"'

    def create(self, db: Any) -> None:
        how = "" if isinstance(db, PostgresConnection) else " WITHOUT ROWID"
        db.execute(f"CREATE TABLE {self.table} (key TEXT PRIMARY KEY, state TEXT){how}")

    def _sql(self, text: str, where: object) -> str:
        """A statement with parameters about its table, for a target or its connection."""
        if isinstance(where, PostgresConnection | PostgresTarget):
            return text.replace("?", "%s").format(self.table.replace("%", "%%"))
        return text.format(self.table)

    def drop(self, db: Any) -> None:
        db.execute(f"DROP TABLE IF EXISTS {self.table}")

    def apply(self, event: Event, db: Any) -> None:
        key = call_plain(as_is, self.key, event)
        if key is None:
            return
        row = db.execute(self._sql(_GET_STATE, db), (key,)).fetchone()
        begin = call_plain(as_value if row is None else as_is, self.begin)
        state = call_plain(as_is, self.fold, begin if row is None else unpacked(row[0]), event)
        if state is None and begin is not None:
            raise Misuse(
                f"{type(self).__name__}.fold returned None for {event!r}; return the new state. (If"
                " None is one, let `begin` return None, too.)"
            )
        name = f"The state of {key!r} in {self.name}"
        kept = packed(state, name)
        if isinstance(kept, bytes) and self._may_pack is not None:
            needed = addition_for(state)
            if needed not in self._may_pack:
                raise _NotAsked(needed)
            if not self._may_pack[needed]:
                kept = packed_for_old(state, name, needed)
        if isinstance(kept, bytes) and isinstance(db, PostgresConnection):
            kept = BYTES_AS_TEXT + kept.hex()
        db.execute(self._sql(_PUT_STATE, db), (key, kept))


class ProjectionRunner(BackgroundPart, Work):
    """Runs a projection on a target; an async context manager. Several runners may run the same
    projection at the same time.

    target: the path of a SQLite file, a `postgresql://` address, or a `Target`.
    on_error: what to do with an event at which `apply` fails. `"stop"` raises its error; `"skip"`
        undoes its writes and logs it; `"dead_letter"` also sends it to the topic `dead_letter`, by
        default `<name>.dead`.
    strict_upcasters: raise `Misuse`, instead of a warning, if the upcasters of events in the tables
        have changed without a new `revision`.
    on_edit: what to do if the projection's own functions have changed without one: `"warn"` that
        earlier events keep their results, `"rebuild"` the tables, or `"refuse"` with `Misuse`.

    Raises `ConfigError`, and `Misuse` for a projection without a name or with async methods.
    """

    def __init__(
        self,
        store: EventStore,
        projection: Projection,
        target: Place | Target,
        *,
        on_error: Literal["stop", "skip", "dead_letter"] = "stop",
        dead_letter: str | None = None,
        strict_upcasters: bool = False,
        on_edit: Literal["warn", "rebuild", "refuse"] = "warn",
    ) -> None:
        if not hasattr(store, "info"):
            arguments.instance(store, EventStore, "store", "give an aegis_cluster.event.EventStore")
        if isinstance(projection, type) or not hasattr(projection, "apply"):
            arguments.instance(projection, Projection, "projection", "give a Projection object")
        if on_error not in ("stop", "skip", "dead_letter"):
            raise refusal("on_error", on_error, "'stop', 'skip' or 'dead_letter'")
        if dead_letter is not None and on_error != "dead_letter":
            raise refusal("dead_letter", dead_letter, "None, except with on_error='dead_letter'")
        if on_edit not in ("warn", "rebuild", "refuse"):
            raise refusal("on_edit", on_edit, "'warn', 'rebuild' or 'refuse'")
        self._target = _target_of(target)
        if not projection.name:
            raise Misuse(f"{type(projection).__name__} needs a `name`, by which it is found again.")
        check_plain(projection, "create", "drop", "apply", "key", "begin", "fold")
        self._store = store
        self._projection = projection
        self._own = self._target if isinstance(self._target, OwnTarget) else None
        self._postgres = self._own if isinstance(self._own, PostgresTarget) else None
        self._decoding = Decoding.of(store, projection) if self._own else Decoding("", {})
        self._on_error = on_error
        self._is_strict = strict_upcasters
        self._on_edit = on_edit
        self._may_rebuild = on_edit == "rebuild" and self._own is not None
        """Only once, or two running versions would take turns."""
        self._skips: Collection[str] = ()
        """The events that `aegis event skip` has named, as far as they were read."""
        self._stopped_at = ""
        self._dead_topic = dead_letter or re.sub(r"[^A-Za-z0-9._-]", "-", projection.name) + ".dead"
        self._failed: dict[tuple[str, int], Failed] = {}
        """The events to skip in the next transaction, by stream and version."""
        self._stamp: tuple[float, object] = (-math.inf, None)
        """When `live` has last looked at the target, and what it has seen."""
        self._in_use = asyncio.Lock()
        self._warning = RepeatedWarning(log)
        self._checkpoint = Checkpoint()
        self._news = asyncio.Event()
        """Set at the next commit, and then replaced by a new event."""
        self._outage = ""
        self._failure = Failure(self.label, log)
        self._is_open = False
        self._database = name_of(self._target)
        name = f"{projection.name}@{short(self._database)}"
        self._subject = Subject("projection", store.topic, name)
        self._reads: Collection[int] | None = None
        """The partitions with its events, once it has begun to read."""
        self.applied = 0
        """The number of events that were applied since the runner was opened or rebuilt."""
        self.skipped = 0
        """The number of those at which `apply` has failed; see `on_error`."""

    def __repr__(self) -> str:
        return f"<{self.label}>"

    @property
    def label(self) -> str:
        """The name in logs and errors."""
        return f"ProjectionRunner {self._projection.name}"

    async def __aenter__(self) -> Self:
        try:
            with self._store.engine.session.reporter.starting(self._subject, self._look):
                await self._once(self._target.open)
                if not await self._on_target(self._take_up) and await self._objection() is None:
                    await self._on_target(self._begin)
        except BaseException as error:
            if self._own is not None and isinstance(error, Exception):
                with suppress(Exception):  # the first error says what is wrong
                    await self._once(self._own.undo_open)
            self._target.close()
            raise
        self._is_open = True
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_open = False
        await self._once(self._target.close)

    async def _once(self, work: Callable[[], T]) -> T:
        """A server is waited for in a thread, so that the engine goes on meanwhile."""
        if self._postgres is None:
            return work()
        async with self._in_use:
            return await in_thread_to_end(work)

    async def _on_target(self, work: Callable[..., T], *arguments: Any) -> T:
        """Do work that is safe to repeat, and wait through outages of a server."""
        while True:
            try:
                result = await self._once(partial(work, *arguments))
            except SourceUnavailable as error:
                if self._own is None or not self._store.engine.session.is_open:
                    raise
                self._outage = f"Projection {self._projection.name!r} waits. {error}"
                self._warning.warn("target", self._outage)
                self._store.engine.session.reporter.error(self._subject, error)
            except Lost as lost:
                raise Misuse(
                    f"Projection {self._projection.name!r} is not rebuilt, and its tables are"
                    f" unchanged: {lost}. Remove that and add it again afterwards, or first alter"
                    " the tables to what `create` makes."
                ) from lost.__cause__
            except Exception as error:
                if self._own is None or not _is_configuration(error):
                    raise
                notes = " ".join(getattr(error, "__notes__", ()))
                where = notes or f"Projection {self._projection.name!r} cannot use its database."
                raise also_as(error, ConfigError(f"{where} {described(error)}.")) from error
            else:
                self._outage = ""
                return result
            await asyncio.sleep(RESTART.pause_s(0))

    @property
    def position(self) -> Position:
        """The position after the last event that is applied and committed."""
        return Position.of({n: at for n, at in self._checkpoint.offsets.items() if at})

    def query(self, sql: str, parameters: Any = ()) -> list[tuple[Any, ...]]:
        """Committed rows of the target's tables, through a separate connection. Raises
        `SourceUnavailable` during an outage."""
        try:
            return self._target.query(sql, parameters)
        except SourceUnavailable as error:
            raise also_as(error.__cause__, error) from error.__cause__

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
                rows = query() if self._postgres is None else await in_thread_to_end(query)
            except SourceUnavailable:
                await asyncio.sleep(RESTART.pause_s(0))
                continue
            if rows != shown:
                shown = rows
                yield copy_value(rows)
            while not news.is_set() and stamp == await self._last_commit():
                with suppress(TimeoutError):
                    async with asyncio.timeout(LIVE_S):
                        await news.wait()

    async def _last_commit(self) -> object:
        """Return a value that changes with the commits of all runners. Callers share one look."""
        now = asyncio.get_running_loop().time()
        if self._is_open and now >= self._stamp[0] + LIVE_S:
            look = partial(self._target.progress, self._projection.name)
            self._stamp = now, self._stamp[1]
            with suppress(SourceUnavailable):
                self._stamp = now, await self._once(self._own.stamp if self._own else look)
        return self._stamp[1]

    def state(self, key: str) -> Any:
        """The state of one key of a `StateProjection`; None if there was no event for it."""
        rows = self.query(self._states()._sql(_GET_STATE, self._target), (key,))
        return unpacked(rows[0][0]) if rows else None

    def states(self) -> dict[str, Any]:
        """All states of a `StateProjection`, by key."""
        rows = self.query(f"SELECT key, state FROM {self._states().table}")
        return {key: unpacked(state) for key, state in rows}

    def _states(self) -> StateProjection:
        if not isinstance(self._projection, StateProjection):
            raise Misuse("Only a StateProjection has states; ask others by `query`.")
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

    def as_service(self) -> Service:
        """Return the object by which a `Background` runs this projection."""
        return ProjectionService(self)

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        """Whether the last `run` has not failed, and the target answers."""
        return Health.of(self._failure.reason or self._outage)

    async def is_idle(self, ends: Mapping[TopicPartition, int]) -> bool:
        if self._postgres is not None and self._postgres.is_rebuilding:
            return False
        chosen = Filter.of(self._projection.streams, self._projection.event_types)
        return await is_at_end(self._store, chosen, self._checkpoint)

    async def rebuild(self, progress: Progress | None = None) -> int:
        """Create the tables again, and apply all events; see `catch_up`. In PostgreSQL, the old
        tables answer until the new ones are complete."""
        await self._on_target(partial(self._begin, force=True))
        return await self.catch_up(progress)

    async def accept_loss(self) -> None:
        """Keep the tables although the store has lost events, and continue with the oldest event
        that was appended after theirs. Raises `OffsetOutOfRange` if that is unknown."""
        await self._require_revision()
        begin = self._checkpoint
        status = await self._status(begin)
        if status.next is None:
            raise self._lost(status)
        if status.reason:
            log.warning("Projection %r goes on. %s", self._projection.name, status.reason)
            await self._on_target(self._apply, [], begin, status.next)

    def _look(self) -> Report:
        at = self._checkpoint.offsets
        reads = self._reads
        is_partial = Filter.of(self._projection.streams, None).name is not None
        if reads is not None and not is_partial:
            reads = sorted({*reads, *at})  # the store may have got further partitions
        return Report(
            "waiting" if self._outage else "running",
            self._outage,
            writes=(self._dead_topic,) if self._on_error == "dead_letter" else (),
            sinks=(self._database,),
            offsets=None if reads is None else tuple((n, at.get(n, 0)) for n in reads),
            is_partial=is_partial,
        )

    async def _follow(self, progress: Progress | None, ends: dict[int, int], *, live: bool) -> None:
        with self._store.engine.session.reporter.running(self._subject, self._look):
            await self._keep_following(progress, ends, live=live)

    async def _keep_following(
        self, progress: Progress | None, ends: dict[int, int], *, live: bool
    ) -> None:
        name = self._projection.name
        revision = self._projection.revision
        catch_up = partial(self._subscribe, progress, ends, live=False)
        postgres = self._postgres
        while True:
            try:
                await self._require_revision()
                if self._may_rebuild:
                    await self._rebuild_if_edited()
                await (
                    retry_transient(self._send_dead_letters) if live else self._send_dead_letters()
                )
                if postgres is not None and postgres.is_rebuilding:
                    await self._on_target(postgres.rehearse, name, revision, self._drop)
                while postgres is not None and postgres.is_rebuilding:
                    switch = partial(self._switch, postgres, catch_up)
                    await (retry_transient(switch) if live else switch())
                await self._subscribe(progress, ends, live=live)
            except _WentBack:
                log.warning("The target of projection %r has lost its last rebuild.", name)
                continue
            except _Closed:
                pass
            return

    async def _rebuild_if_edited(self) -> None:
        stored = await self._on_target(self._stored_decoding)
        if stored is not None and stored.is_edited(self._decoding):
            if (objection := await self._objection()) is not None:
                raise objection
            log.warning("Projection %r was edited, and is rebuilt.", self._projection.name)
            await self._on_target(partial(self._begin, force=True))
        self._may_rebuild = False

    async def _switch(
        self, target: PostgresTarget, catch_up: Callable[[], Awaitable[None]]
    ) -> None:
        """Complete the staged tables of a rebuild, and try to put them in place of the old ones."""
        name = self._projection.name
        for _ in range(REBUILD_PASSES):
            before = self.applied
            await catch_up()
            if self.applied - before < EVENTS_PER_COMMIT:
                break
        try:
            await self._on_target(target.hold, name, True)
            await catch_up()
            if why := await self._on_target(self._try_switch, target):
                text = f"Projection {name!r} cannot drop its old tables yet. {why}"
                self._warning.warn("switch", text)
        finally:
            with suppress(SourceUnavailable):  # the lock ends with its connection
                await self._once(partial(target.hold, name, False))
        if target.is_rebuilding:
            await asyncio.sleep(RESTART.pause_s(0))

    def _try_switch(self, target: PostgresTarget) -> str:
        """Return why the switch has to wait, if it has to."""
        name = self._projection.name
        revision = self._projection.revision
        try:
            target.switch(name, revision, self._drop, str(self._checkpoint))
        except SourceUnavailable as error:
            return str(error)
        return ""

    async def _subscribe(
        self, progress: Progress | None, ends: dict[int, int], *, live: bool
    ) -> None:
        """Apply events from the projection's present position until the subscription ends."""
        streams = self._projection.streams
        types = self._projection.event_types
        is_done = False
        while not is_done:
            await (retry_transient(self._warn_of_expired) if live else self._warn_of_expired())
            begin = self._checkpoint
            try:
                async with self._store.subscribe(
                    streams, event_types=types, position=begin, live=live, order="global"
                ) as events:
                    is_done = await self._apply_all(events, begin, progress, ends)
            except OffsetOutOfRange as error:
                if "continuity" not in error.details:
                    raise
                await self._on_target(self._take_up)  # another runner may have been in time
                if (status := await self._status(self._checkpoint)).reason:
                    raise self._lost(status) from None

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
        look_at = now() + positions.LOOK_S
        while True:
            polled = await events._poll_whole(EVENTS_PER_COMMIT, PASS_S)
            end = events.checkpoint
            is_done = events.has_ended and not polled
            if end != begin or is_done:
                is_next = await self._apply_or_skip(polled, begin, end)
                self._news.set()
                self._news = asyncio.Event()
                look_at = now() + positions.LOOK_S
                if not is_next:
                    return False
                await self._report(progress, ends)
                begin = end
            elif self._postgres is not None and now() >= look_at:
                if not await self._on_target(self._is_at, begin):  # after a failover
                    return False
                look_at = now() + positions.LOOK_S
            if is_done:
                if events._closed and self._postgres is not None and self._postgres.is_rebuilding:
                    raise _Closed
                return True

    async def _apply_or_skip(self, events: list[Event], begin: Checkpoint, end: Checkpoint) -> bool:
        self._failed = {}
        while True:
            try:
                is_next = await self._apply_as_allowed(events, begin, end)
            except _Again:
                continue
            except Exception:
                if await self._is_named_to_skip():
                    continue
                raise
            if is_next:
                for failed in self._failed.values():
                    self.skipped += 1
                    text = f"Projection {self._projection.name!r} skips {failed}: {failed.error}"
                    self._warning.warn("skips", text)
                    self._store.engine.session.reporter.error(self._subject, text)
            if is_next and self._failed:
                await retry_transient(self._send_dead_letters)
            return is_next

    async def _is_named_to_skip(self) -> bool:
        """Whether `aegis event skip` has named the event at which it has just failed."""
        event_id = self._stopped_at
        self._stopped_at = ""
        if not event_id or self._own is None:
            return False
        self._skips = await self._on_target(skips.stored, self._own, self._projection.name)
        return event_id in self._skips

    async def _send_dead_letters(self) -> None:
        if self._on_error == "dead_letter" and (failed := await self._on_target(self._unsent)):
            with suppress(TopicExists):
                await self._store.engine.create_topic(self._dead_topic, partitions=1)
            await dead_letters.publish(self._store, self._dead_topic, self._projection.name, failed)
            await self._on_target(self._note_sent, failed)

    def _unsent(self) -> list[Failed]:
        read = self._own.read_row if self._own else self._target.progress
        row = read(note_name("dead letters", self._projection.name))
        return dead_letters.failed_in(row[1] if row else None)

    def _note_unsent(self, failed: list[Failed]) -> None:
        write = self._own.write_row if self._own else self._target.note_progress
        write(note_name("dead letters", self._projection.name), 0, json.dumps(failed))

    def _note_sent(self, sent: list[Failed]) -> None:
        with self._target.transaction():
            self._target.progress(self._projection.name)  # for its lock
            self._note_unsent([failed for failed in self._unsent() if failed not in sent])

    async def _apply_as_allowed(
        self, events: list[Event], begin: Checkpoint, end: Checkpoint
    ) -> bool:
        """Call `_apply`, with states in a format that the cluster's release can read."""
        projection = self._projection
        cluster = self._store.engine.cluster
        if not isinstance(projection, StateProjection):
            return await self._on_target(self._apply, events, begin, end)
        allowed = {
            addition: True
            for addition in (versions.PACKED_STATES, versions.STORED_TYPES)
            if versions.may_write(addition, cluster.metadata.release)
        }
        projection._may_pack = None if versions.STORED_TYPES in allowed else allowed
        while True:
            try:
                return await self._on_target(self._apply, events, begin, end)
            except _NotAsked as error:
                (needed,) = error.args
                allowed[needed] = await cluster.may_write(needed, self._store.engine.deadline(None))

    def _apply(self, events: list[Event], begin: Checkpoint, end: Checkpoint) -> bool:
        """Apply events in one transaction, without an await, so that it locks the file only for a
        short time.

        Returns False, and does nothing, if the projection is not at `begin`. Raises `Misuse` if
        another revision has rebuilt it.
        """
        try:
            is_next = self._commit(events, begin, end)
        except Exception as error:
            is_row = is_drivers(error) and classify(error) is ErrorCategory.ROW
            if not is_row or hasattr(error, "__notes__"):  # `_fail` has named its event
                raise
            if (blamed := self._blamed(events, begin)) is not None:
                self._fail(blamed, error)
                raise _Again from None
            if self._is_at(begin):
                raise
            return False
        if is_next:
            self._checkpoint = end
            self.applied += len(events)
        return is_next

    def _blamed(self, events: list[Event], begin: Checkpoint) -> Event | None:
        """Return the event from which on a deferred constraint stays broken."""
        if self._postgres is None:
            return None
        blamed: Event | None = None
        with suppress(_Again), self._target.transaction() as db:
            if self._is_at(begin):
                for event in events:
                    self._apply_alone(event, db)
                    if not self._postgres.breaks_constraint():
                        blamed = None
                    elif blamed is None:
                        blamed = event
            raise _Again  # which undoes them
        return blamed

    def _commit(self, events: list[Event], begin: Checkpoint, end: Checkpoint) -> bool:
        projection = self._projection
        target = self._target
        with target.transaction() as db:
            if not self._is_at(begin):
                return False
            self._note_decoding(events)
            for event in events:
                if self._failed:
                    self._apply_alone(event, db)
                    continue
                try:
                    self._apply_one(event, db)
                except Exception as error:  # noqa: BLE001 - whatever `apply` raises
                    self._fail(event, error)
                    raise _Again from None
            if self._failed and self._on_error == "dead_letter":
                self._note_unsent([*self._unsent(), *self._failed.values()])
            target.note_progress(projection.name, projection.revision, str(end))
        return True

    def _apply_one(self, event: Event, db: Any) -> None:
        """`apply` gets a copy, because a transaction that fails is repeated with its events."""
        call_plain(as_nothing, self._projection.apply, copy_event(event), db)

    def _drop(self, db: Any) -> None:
        call_plain(as_nothing, self._projection.drop, db)

    def _apply_alone(self, event: Event, db: Any) -> None:
        """Apply an event so that its failure undoes no other, if the target has savepoints."""
        if (event.aggregate_id, event.version) not in self._failed:
            try:
                with db if self._own else nullcontext():
                    self._apply_one(event, db)
            except Exception as error:  # noqa: BLE001
                self._fail(event, error)
                if self._own is None:
                    raise _Again from None

    def _fail(self, event: Event, error: Exception) -> None:
        """Note an event to be skipped, or raise its error."""
        if isinstance(error, _NotAsked):
            raise error
        failed = Failed.of(event, error)
        is_general = _is_configuration(error) or str(error) == NOT_ITS_OWN
        is_outage = isinstance(error, SourceUnavailable) or (
            is_drivers(error) and is_unavailable(error)
        )
        event_id = skips.event_id(failed.stream, failed.version)
        stops = self._on_error == "stop" and event_id not in self._skips
        if stops or is_general or is_outage:
            error.add_note(f"Projection {self._projection.name!r} failed at {failed}.")
            if self._own is not None and not (is_general or is_outage):
                error.add_note(skips.how_to_skip(self._own, self._projection.name, event_id))
                self._stopped_at = event_id
            raise error
        self._failed[failed.stream, failed.version] = failed

    def _is_at(self, begin: Checkpoint) -> bool:
        """Take up the target's position, whether it is ahead of `begin`, behind it, or equal."""
        name = self._projection.name
        revision = self._projection.revision
        if not self._take_up():
            stored = self._target.progress(name)
            left = self._own.read_row(note_name("left revision", name)) if self._own else None
            if stored is None or (
                self._own and stored[0] < revision and (left or (0,))[0] != revision
            ):
                raise _WentBack
            raise Misuse(
                f"Projection {name!r} is no longer of revision {revision}: another program has"
                " rebuilt it."
            )
        have = self._checkpoint.offsets
        if self._own and any(have.get(n, 0) < offset for n, offset in begin.offsets.items()):
            log.warning(
                "The target of projection %r has gone back; events are applied again.", name
            )
        return have == begin.offsets

    def _note_decoding(self, events: list[Event]) -> None:
        """Record how events are decoded. Raises `Misuse` if this store cannot decode these events
        as the tables need them."""
        if self._own is None:
            return
        name = self._projection.name
        revision = self._projection.revision
        current = self._decoding
        text = self._own.note("decoding", name, revision)
        coming = types_in(events, current)
        stored = current if text is None else Decoding.read(text)
        lack = stored.lack(current, coming)
        certain = lack or stored.difference(current, coming)
        if difference := certain or stored.possible_difference(current):
            built = f"The tables of projection {name!r} were built {difference}."
            advice = f"increase `revision`, or {_REBUILD}."
            if lack or (certain and self._is_strict):
                raise Misuse(f"{built} Use the application's store. If that has changed, {advice}")
            self._warning.warn("decoding", f"{built} If that changes their rows, {advice}")
        if stored.is_edited(current):
            edited = (
                f"The tables of projection {name!r} were built by other code under the same"
                f" revision. To apply all events again, increase `revision`, or {_REBUILD}."
            )
            if self._on_edit != "warn":
                raise Misuse(edited)
            self._warning.warn("edit", f"{edited} With on_edit='rebuild', every edit does that.")
        if (joined := stored.joined(current, coming)) != stored or text is None:
            self._own.write_note("decoding", name, revision, str(joined))

    async def _how_built(self) -> Decoding | None:
        """Open the target for a moment, to return its `_stored_decoding`."""
        try:
            await self._once(self._target.open)
            return await self._on_target(self._stored_decoding)
        finally:
            await self._once(self._target.close)

    def _stored_decoding(self) -> Decoding | None:
        """Return how the tables were built, of whatever revision; None if that is not known."""
        assert self._own is not None
        if (stored := self._target.progress(self._projection.name)) is None:
            return self._decoding
        text = self._own.note("decoding", self._projection.name, stored[0])
        return None if text is None else Decoding.read(text)

    async def _report(self, progress: Progress | None, ends: dict[int, int]) -> None:
        if progress is not None:
            offsets = self._checkpoint.offsets
            done = sum(min(offsets.get(partition, 0), end) for partition, end in ends.items())
            await call(as_nothing, progress, done, sum(ends.values()))

    def _take_up(self) -> bool:
        """Read the position of this revision of the projection; False if there is none."""
        progress = self._target.progress(self._projection.name)
        if progress is None or progress[0] != self._projection.revision:
            return False
        self._checkpoint = Checkpoint.of(progress[1])
        return True

    def _begin(self, *, force: bool = False) -> None:
        """Create empty tables and reset the position.

        force: also if the projection has started.
        """
        projection = self._projection
        target = self._target
        name = projection.name
        revision = projection.revision
        with target.transaction() as db:
            stored = target.progress(name)
            if not force and stored is not None and stored[0] >= projection.revision:
                self._take_up()  # another runner was faster
                return
            postgres = self._postgres
            is_staged = stored is not None and postgres and not postgres.rebuilds_in_place
            if postgres and is_staged and not postgres.stage(name, revision, anew=force):
                self._take_up()
                return
            if self._own is None:
                if stored is not None:
                    self._drop(db)
                call_plain(as_nothing, projection.create, db)
            else:
                self._own.begin(projection, db, None if stored is None else stored[0])
                self._own.write_note("decoding", name, revision, str(self._decoding))
                if stored is not None and stored[0] > revision:  # which is no loss of commits
                    self._own.write_row(note_name("left revision", name), stored[0], "")
            target.note_progress(name, revision, "")
        self._checkpoint = Checkpoint()
        self.applied = 0
        self.skipped = 0

    # ---- whether the tables fit the store and the program

    async def _require_revision(self) -> None:
        """Entering raises nothing, because `rebuild` has to be possible."""
        while not await self._on_target(self._take_up):
            if (objection := await self._objection()) is not None:
                raise objection
            await self._on_target(self._begin)

    async def _objection(self) -> Misuse | OffsetOutOfRange | None:
        """Why this revision may not replace the stored one unasked."""
        name = self._projection.name
        revision = self._projection.revision
        if (stored := await self._on_target(self._target.progress, name)) is None:
            return None
        if stored[0] > revision:
            return Misuse(
                f"Projection {name!r} is no longer of revision {revision}: another program has"
                f" rebuilt it with revision {stored[0]}. Run that one. To go back, {_REBUILD}."
            )
        checkpoint = Checkpoint.of(stored[1])
        read = [number for number, offset in checkpoint.offsets.items() if offset]
        if (await self._status(checkpoint)).reason or await self._has_lost(read):
            return OffsetOutOfRange(
                f"Revision {revision} of projection {name!r} would empty its tables, but the store"
                f" {self._store.topic} no longer has all events that they were built from. Run"
                f" revision {stored[0]}. Or copy what you need, and {_REBUILD}."
            )
        return None

    def _lost(self, status: CheckpointStatus) -> OffsetOutOfRange:
        text = (
            f"Projection {self._projection.name!r} stops, and its tables are unchanged."
            f" {status.reason} To build them from the events that are left, {_REBUILD}."
        )
        if status.next is not None:
            text += " To keep them and continue, call `accept_loss()`, or add --accept-loss."
        return OffsetOutOfRange(text, continuity=status.continuity)

    async def _warn_of_expired(self) -> None:
        self._reads = await self._partitions()
        if await self._has_lost({*self._reads} - self._checkpoint.points.keys()):
            log.warning(
                "Projection %r lacks the oldest events of %s, which retention has removed.",
                self._projection.name, self._store.topic,
            )  # fmt: skip

    async def _partitions(self) -> Collection[int]:
        stream = Filter.of(self._projection.streams, None).name
        if stream is not None:
            return [await self._store.partition_of(stream)]
        return range(len((await self._store.info()).partitions))

    async def _status(self, checkpoint: Checkpoint) -> CheckpointStatus:
        info = await self._store.info()
        engine = self._store.engine
        return await check(engine.cluster, info, checkpoint, engine.deadline(None))

    async def _has_lost(self, partitions: Collection[int]) -> bool:
        info = await self._store.info()
        engine = self._store.engine
        return await has_lost_records(engine.cluster, info, partitions, engine.deadline(None))


class ProjectionService(Service):
    """Runs a projection, and opens its runner unless the application has."""

    def __init__(self, runner: ProjectionRunner) -> None:
        super().__init__(runner.label, runner._store.engine)
        self.runner = runner

    async def start(self, engine: StreamingEngine) -> None:
        if not self.runner._is_open:
            await self.block.enter_async_context(self.runner)

    async def wait(self) -> None:
        await self.runner.run()

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        return await self.runner.healthy(timeout=timeout)
