"""Captures a database into its feed, and subscribes to the feed."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import weakref
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, Self, TypeVar

from aegis_cluster.basics import arguments
from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.basics.concurrency.failure import FirstError
from aegis_cluster.basics.concurrency.tasks import background_tasks, report_failure_of
from aegis_cluster.basics.options import invalid_option, parse_options
from aegis_cluster.cdc.bad_changes import skip_ids, skipped_changes
from aegis_cluster.cdc.checks import require_captured
from aegis_cluster.cdc.column_filter import ColumnFilter
from aegis_cluster.cdc.commands import SNAPSHOT, ConnectorControl, command, tables_of
from aegis_cluster.cdc.commands import running_connector as running_connector
from aegis_cluster.cdc.connector import Connector
from aegis_cluster.cdc.debezium.publisher import DebeziumConfig, DebeziumPublisher
from aegis_cluster.cdc.edits.connector import ConnectorEdits, ConnectorPlanner
from aegis_cluster.cdc.installation import FirstStart
from aegis_cluster.cdc.mirror.mirror import Mirror, target_of
from aegis_cluster.cdc.outbox import OutboxConfig, OutboxRouter
from aegis_cluster.cdc.reader_names import name_warnings
from aegis_cluster.cdc.selection import CDCConfig
from aegis_cluster.cdc.source import table_names
from aegis_cluster.cdc.subscription import ChangeSubscription
from aegis_cluster.cdc.verify import verification
from aegis_cluster.cdc.verify.comparison import Comparison
from aegis_cluster.cdc.verify.config import VerifyConfig
from aegis_cluster.cdc.verify.requests import ConnectorLink, Responder, digest_of
from aegis_cluster.cdc.verify.schedule import verify_regularly
from aegis_cluster.client.connection.acl_advice import with_acl_hint
from aegis_cluster.client.connection.dry_run import end_dry_run_at
from aegis_cluster.client.fixed_arguments import copies_args, shallow_copy
from aegis_cluster.client.health import Health
from aegis_cluster.client.message import now_ms
from aegis_cluster.client.service import ScopedTask
from aegis_cluster.client.topics import UNLIMITED, TopicConfig, create_named_topic
from aegis_cluster.errors import (
    AegisError,
    ConfigError,
    Misuse,
    SourceError,
    SourceUnavailable,
    TopicExists,
)
from aegis_cluster.schemas.feed_catalog import CatalogReader

if TYPE_CHECKING:
    from aegis_cluster.basics.quantities import Timeout
    from aegis_cluster.cdc.connector import ConnectorState
    from aegis_cluster.cdc.events import ChangeSource
    from aegis_cluster.cdc.feed_follower import FeedFollower
    from aegis_cluster.cdc.mirror.mirror import Target
    from aegis_cluster.cdc.progress import SnapshotProgress
    from aegis_cluster.cdc.signals import SignalChoice
    from aegis_cluster.cdc.source import Source
    from aegis_cluster.cdc.verify.report import VerifyProgress, VerifyReport
    from aegis_cluster.client.plans import Planner
    from aegis_cluster.databases.address import DatabaseLocation
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.ids import TopicPartition

FEED_KIND: Final = "cdc"
_TABLES_HINT: Final = "give a CDCConfig(…) for each table's name"
FIRST_READ_S: Final = 1.0
RESTARTING: Final = Backoff(0.05, 0.2)
FEED_MESSAGE_SIZE: Final = "8MB"
"""The maximum size of a row in a new feed."""
FEED_COMPRESSION: Final = "lz4"
"""Changes repeat the same text about their source, so compression shrinks them to an eighth."""

Follower = TypeVar("Follower", bound="FeedFollower")

log = logging.getLogger(__name__)


class Tuning(NamedTuple):
    """The options of a connector whose feed only views read.

    pause_s: see `Checkpoints.pause_s`.
    buffer_size: the least, whatever the settings say.
    signals: chooses the rows and columns that are left out.
    """

    pause_s: float = 0.0
    buffer_size: int = 0
    signals: SignalChoice | None = None


class CDCEngine(ScopedTask):
    """Captures one database into its feed, and reads the feed; an async context manager.

        async with CDCEngine(engine, SQLiteSource("shop.db")) as cdc:
            async with cdc.subscribe("users") as changes:
                async for change in changes: ...

    If several processes capture the same feed, one of them runs the connector, under a lease. When
    it dies, another one continues within seconds, without loss or duplicates.

    connector: False: only read the feed.
    topic: settings for creating the feed's topic; None: one partition, kept without limit. Changes
        of one key are in one partition, in order; with one partition, all changes are in the order
        of the source.
    tables: filters for some tables, by name or pattern: `operations`, `include_old_values`,
        `columns`, `masks`, `where` and `snapshot` of a `CDCConfig`. Values that are left out or
        masked here are not written to the feed.
    skip: the ids of rows and events to continue without, which errors have named, or patterns such
        as `"files:*"`. Each skipped change is recorded (`skipped`).
    verify: the connector verifies the feed, and the mirrors that this engine runs, at the interval
        `every`; see `state.verified`.
    """

    def __init__(
        self,
        engine: StreamingEngine,
        source: Source,
        *,
        connector: bool = True,
        topic: TopicConfig | None = None,
        tables: Mapping[str, CDCConfig] | None = None,
        skip: str | Sequence[str] = (),
        verify: VerifyConfig | None = None,
    ) -> None:
        self._engine = arguments.engine(engine, "CDCEngine")
        if not hasattr(source, "confirm"):
            raise Misuse(
                f"source is {source!r:.60}; give a SQLiteSource(…), PostgresSource(…) or"
                " MySQLSource(…)."
            )
        self._skip = skip_ids(skip)
        self._verify = None if verify is None else parse_options(VerifyConfig, verify, {})
        self._mirrors = weakref.WeakSet[Mirror]()
        self._source = source
        self._captures = connector
        self._topic = topic or TopicConfig()
        self._tables = dict(arguments.instance(tables or {}, Mapping, "tables", _TABLES_HINT))
        for table_config in self._tables.values():
            arguments.instance(table_config, CDCConfig, "tables", _TABLES_HINT)
        self._connector: Connector | None = None
        self._control: ConnectorControl | None = None
        self._was_running = False
        self._started_ms = 0
        self.first_start: FirstStart | None = None
        """Set if it has created its feed. It is for this package."""
        self.tuning = Tuning()
        """The settings with which views run their own connector. It is for this package."""
        name = f"The connector of feed {self.feed}"
        super().__init__(engine, FirstError(name, log, engine.session.failures))
        self._news = asyncio.Event()

    def __repr__(self) -> str:
        return f"<CDCEngine of the feed {self.feed}>"

    @property
    def feed(self) -> str:
        """The name of the feed's topic."""
        return self._source.name

    @property
    def state(self) -> ConnectorState | None:
        """The status of this process's connector; None: it has none."""
        return None if self._connector is None else self._connector.state

    @cached_property
    def _planner(self) -> ConnectorPlanner:
        return ConnectorPlanner(self._source, self._tables)

    def _planners(self) -> Sequence[Planner]:
        """Return what `aegis plan` asks about the connector; nothing if this engine only reads."""
        return [self._planner] if self._captures else []

    async def __aenter__(self) -> Self:
        """Start the connector. Returns once this process or another one captures changes. It also
        waits up to a second for the first snapshot.

        Raises `SourceError` if the database cannot be captured, `ConfigError`, `TopicExists` if a
        topic of that name is not a feed, and the errors of `create_topic`. If that ends the first
        start of a feed, the feed and its objects in the database are removed again.
        """
        if self._running is not None:
            raise Misuse("This CDCEngine is in use already.")
        self._failure.clear()
        if not self._captures:
            return self
        end_dry_run_at(self)
        if not self._engine.settings.cdc.enabled:
            raise ConfigError(
                "streaming.cdc.enabled = false; set it to true, or use connector=False to read.",
                key="streaming.cdc.enabled",
            )
        async with with_acl_hint(self._engine.cluster, "connector", self.feed):
            is_new = await self._make_feed()
            info = await self._engine.cluster.topic(self.feed, self._engine.deadline(None))
        self._started_ms = self._started_ms or now_ms()
        edits = ConnectorEdits(self._engine, self._planner, info, self._started_ms)
        await edits.decide()  # also if another process has the lease, which then keeps it
        self.first_start = await FirstStart.of(self._engine, self._source) if is_new else None
        self._connector = Connector(
            self._engine,
            self._source,
            info,
            buffer_size=max(self._engine.settings.cdc.buffer_size, self.tuning.buffer_size),
            tracker=ColumnFilter(self.feed, self._tables),
            skip=self._skip,
            edits=edits,
            signals=self.tuning.signals,
        )
        self._connector.state.erasing = edits.erasing
        self._connector.on_change = self._news.set
        self._connector.checkpoints.pause_s = self.tuning.pause_s
        self._running = self._tasks.start(self._run(self._connector), name=f"cdc {self.feed}")
        if not self._engine.is_exclusive:
            self._control = ConnectorControl(
                self._engine, self.feed, self._source, self._connector,
                # `close` has already cancelled the task that it waits for.
                lambda: self._running is not None and self._running.cancel(),
            )  # fmt: skip
            obeying = self._tasks.start_awaited(
                self._control.run(), name=f"cdc control {self.feed}"
            )
            report_failure_of(obeying, self._connector.helpers.report)
        try:
            async with with_acl_hint(self._engine.cluster, "connector", self.feed):
                await self._started(self._connector)
        except BaseException as error:
            await self.close()
            if self.first_start is not None and _is_rejection(error, self._connector):
                await self.first_start.undo()
            raise
        return self

    def _failures(self) -> list[FirstError]:
        return [] if self._connector is None else [self._failure, self._connector.helpers]

    async def close(self) -> None:
        """Stop the connector; a waiting process takes over. Subscriptions stay open."""
        await super().close()
        if self._control is not None:
            control = self._control
            self._control = None
            if self._was_running:
                await control.end()

    async def snapshot(self, table: str, *, timeout: Timeout = None) -> None:
        """Request a new snapshot of a table, while changes continue. Its rows arrive as `Insert`s
        with `is_snapshot`. Returns once the request is durable. The process whose connector runs
        carries it out. Raises `SourceError` for a table that is not captured, if this process runs
        the connector."""
        pauses = RetryDelays(RESTARTING)
        seconds = self._engine.request_timeout if timeout is None else arguments.seconds(timeout)
        async with self._engine.cluster.delays.timeout(seconds):
            while self._connector is not None and self._connector.state.role != "stopped":
                if self._connector.state.role == "running":
                    with contextlib.suppress(SourceUnavailable):
                        await self._connector.snapshots.take(table)
                        return
                elif not self._engine.is_exclusive:
                    break
                await pauses.wait()  # the connector is restarting
        await command(self._engine, self.feed, SNAPSHOT, table)

    @copies_args(tables=shallow_copy, mirrors=shallow_copy)
    async def verify(
        self,
        /,
        tables: str | Sequence[str] | None = None,
        config: VerifyConfig | None = None,
        *,
        mirrors: DatabaseLocation
        | Target
        | Mirror
        | Sequence[DatabaseLocation | Target | Mirror] = (),
        on_progress: Callable[[VerifyProgress], object] = lambda _: None,
        **options: Any,
    ) -> VerifyReport:
        """Compare the feed with the live tables, while the application continues writing.

            report = await cdc.verify("users", repair=True)

        The connector may run in any process; without one, nothing is certain.

        tables: names or patterns; None: all that are captured.
        config, options: a `VerifyConfig`, or its fields as keywords.
        mirrors: compare these with the tables, too.

        Raises `ConfigError` for an unknown table or if the connector has other `tables` than this
        engine, `SourceError`, `SourceUnavailable`, `TopicNotFound`.
        """
        config = parse_options(VerifyConfig, config, options)
        names = None if tables is None else table_names(tables)
        listed = mirrors if isinstance(mirrors, (list, tuple)) else [mirrors]
        targets = [target_of(getattr(mirror, "target", mirror), "A mirror") for mirror in listed]
        engine = self._engine
        source = self._source
        column_filter = ColumnFilter(self.feed, self._tables)
        link = ConnectorLink(
            engine, self.feed, self._connector, digest_of(self._tables), config.wait_s
        )
        comparison = Comparison(engine, source, column_filter, link, config, on_progress)
        copied: dict[str, tuple[Target, list[str]]] = {}
        for mirror, target in zip(listed, targets, strict=True):
            _, patterns = copied.setdefault(target.name, (target, []))
            patterns += getattr(mirror, "tables", ["*"])
        return await verification.verify(
            comparison, column_filter.settings, names, [*copied.values()]
        )

    def _verifying(self, connector: Connector) -> Iterator[Coroutine[Any, Any, None]]:
        """Yield what a connector does for verifications."""
        if not self._engine.is_exclusive and hasattr(self._source, "probe"):
            yield Responder(self._engine, self._source, connector, digest_of(self._tables)).run()
        if self._verify is not None:

            async def verify() -> VerifyReport:
                mirrors = [mirror for mirror in self._mirrors if mirror._is_entered]  # noqa: SLF001
                return await self.verify(config=self._verify, mirrors=mirrors)

            yield verify_regularly(
                self._engine,
                self.feed,
                connector,
                verify,
                self._verify._every_s,  # noqa: SLF001
            )

    def progress(self) -> SnapshotProgress | None:
        """Return the progress of the snapshot that this process's connector makes, or None."""
        return self._source.progress()

    async def skipped(self) -> list[dict[str, Any]]:
        """Return the records of the changes that were skipped, the oldest first. Each has `id`,
        `table`, `key`, `position`, `reason`, `time_ms`, and `by`, which says what has skipped
        it. `dead_letter` names the topic with its copy, if there is one."""
        return await skipped_changes(self._engine, self.feed)

    def subscribe(
        self,
        tables: str | Sequence[str],
        config: CDCConfig | None = None,
        *,
        timeout: Timeout = None,
    ) -> ChangeSubscription:
        """Read the changes of some tables. Returns an async context manager and async iterator.

        tables: names or patterns (`"*"`), with or without the schema (`"public.users"`).
        """
        names = table_names(tables)
        return ChangeSubscription(
            self._engine, self.feed, names, parse_options(CDCConfig, config, {}),
            lambda: self._failure.error, timeout, tables_now=self._tables_now,
            check_tables=partial(self._check_tables, names), on_raised=self._failure.dismiss,
        )  # fmt: skip

    async def _tables_now(self) -> Mapping[ChangeSource, Sequence[str]]:
        """Return the database's tables with their columns; empty if no connector has reported
        them."""
        here = {} if self._connector is None else self._connector.tables
        if here or self._engine.is_exclusive:
            return here
        return await tables_of(self._engine, self.feed)

    async def _check_tables(self, names: Sequence[str]) -> bool:
        """Warn of names that fit no captured table. Returns False if no connector has reported.
        Raises `SourceError` for a table that cannot be captured."""
        if [*names] == ["*"]:
            return True
        tables: Mapping[ChangeSource, Sequence[str]] = {}
        catalog = None if self._connector is None else self._connector.checkpoints.catalog
        with contextlib.suppress(AegisError):  # a reader may have no right to see them
            tables = await self._tables_now()
            if tables and catalog is None:
                reader = CatalogReader(self._engine.cluster, self.feed)
                found = await reader.read(self._engine.deadline(None), 0)
                catalog = None if found is None else found.catalog
        if catalog is not None:
            require_captured(catalog, names)
        for warning in name_warnings(names, tables, catalog) if tables else ():
            log.warning("%s", warning)
        return bool(tables)

    def apply_to(
        self,
        target: DatabaseLocation | Target,
        tables: str | Sequence[str] = "*",
        *,
        skip: str | Sequence[str] = (),
        on_error: Literal["stop", "skip", "dead_letter"] = "stop",
        dead_letter: str | None = None,
        accept_loss: bool = False,
        keep_columns: bool = False,
    ) -> Mirror:
        """Apply the feed's changes of some tables to another database, exactly once: the target
        stores the progress in the same transaction as the rows.

            async with cdc.apply_to("copy.db") as mirror:
                await mirror.caught_up()

        target: a path, a URL, a `SQLiteTarget` or a `PostgresTarget`.
        tables: as in `subscribe`.
        skip: the ids of changes to continue without if the target rejects them, as in `CDCEngine`.
        on_error: what to do with other rows that the target rejects. `"skip"` records and skips
            them; `"dead_letter"` also sends their changes to the topic `dead_letter`, by default
            `<feed>.dead`.
        accept_loss: a truncate may also delete the rows that a table had before the mirror first
            wrote to it. Otherwise the mirror stops there.
        keep_columns: a column that the source drops keeps its last values, as an archive needs.
        """
        if on_error not in ("stop", "skip", "dead_letter"):
            raise invalid_option("on_error", on_error, "'stop', 'skip' or 'dead_letter'")
        if dead_letter is not None and on_error != "dead_letter":
            raise invalid_option(
                "dead_letter", dead_letter, "None, except with on_error='dead_letter'"
            )
        target = target_of(target)
        names = table_names(tables)
        check = partial(self._check_tables, names)
        mirror = Mirror(
            self._engine,
            self.feed,
            target,
            names,
            skip_ids(skip),
            check_tables=check,
            on_error=on_error,
            dead_letter=dead_letter,
            accept_loss=accept_loss,
            keep_columns=keep_columns,
            siblings=self._mirrors,
        )
        self._mirrors.add(mirror)
        return self._watched(mirror, f"mirror {getattr(target, 'name', '')} {tables}")

    def outbox(self, config: OutboxConfig | None = None) -> OutboxRouter:
        """Publish the rows of an outbox table as messages, exactly once.

        async with cdc.outbox(OutboxConfig(topic="events.{aggregatetype}")) as router:
            await router.stopped()
        """
        config = OutboxConfig() if config is None else config
        arguments.instance(config, OutboxConfig, "config", "give an OutboxConfig(…)")
        return self._watched(
            OutboxRouter(self._engine, self.feed, config), f"outbox {config.table}"
        )

    def debezium(self, config: DebeziumConfig | None = None) -> DebeziumPublisher:
        """Publish each table's changes to its own topic, in Debezium's form, exactly once.

        async with cdc.debezium(DebeziumConfig(prefix="shop")) as publisher:
            await publisher.stopped()
        """
        form = parse_options(DebeziumConfig, config, {})
        publisher = DebeziumPublisher(self._engine, self.feed, self._source, form)
        return self._watched(publisher, publisher._name)  # noqa: SLF001

    async def healthy(self, *, timeout: Timeout = None) -> Health:
        """Whether this process's connector captures changes, or stands by for another one."""
        name = self._failure.name
        connector = self._connector
        if connector is None:
            return Health.of(f"{name} is not running." if self._captures else "")
        state = connector.state
        problem = "" if state.role in ("running", "waiting") else f"{name} is {state.role}."
        if problem and state.error:
            problem += f" {state.error}"
        return Health.of(self._failure.reason or problem, connector.helpers.reason)

    async def _is_idle(self, ends: Mapping[TopicPartition, int]) -> bool:
        assert self._connector is not None
        state = self._connector.state
        if state.role != "running":
            return state.role == "waiting"
        if self._connector.edits.has_snapshots:
            return False
        if not hasattr(self._source, "log_end"):  # a source of the application's own
            return state.is_current
        await self._connector.checkpoints.reach()
        return True

    def _watched(self, follower: Follower, subject: str) -> Follower:
        """Show a follower's failure in `state`, until one with the same subject starts.

        subject: the key of the warning, which names the follower.
        """
        follower._failure.on_change = lambda changed: (  # noqa: SLF001
            self._connector.show(subject, changed) if self._connector else None
        )
        return follower

    def _warn(self, subject: str, warning: str | None) -> None:
        """Show a warning in the connector's state; None: it has ended."""
        if self._connector is not None:
            self._connector.warn(subject, warning)

    async def _make_feed(self) -> bool:
        """Create the feed if necessary, and return whether it is new."""
        config = replace(
            self._topic,
            retention=self._topic.retention or UNLIMITED,
            compression=self._topic.compression or FEED_COMPRESSION,
            max_message_size=self._topic.max_message_size or FEED_MESSAGE_SIZE,
            kind=FEED_KIND,
        )
        session = self._engine.session
        deadline = session.deadline(None)
        is_new = await create_named_topic(session, self.feed, config, deadline, chosen=self._topic)
        described = await self._engine.describe_topic(self.feed)
        if described.settings.kind != FEED_KIND:
            raise TopicExists(
                f"The topic {self.feed!r} is not a change feed; give the source another name.",
                topic=self.feed,
            )
        return is_new

    async def _run(self, connector: Connector) -> None:
        try:
            async with background_tasks(
                *self._verifying(connector), on_failure=connector.helpers.report
            ):
                reporter = self._engine.session.reporter
                reported = reporter.running(connector.subject, connector.as_report)
                with self._engine.session.work.having(self), reported:
                    await connector.run()
        except Exception as error:  # noqa: BLE001 - `stopped` and subscriptions raise it
            self._failure.report(error)
        finally:
            failure = self._failure.error
            self._was_running = connector.state.role == "running" or failure is not None
            connector.state.role = "stopped"
            connector.state.error = None if failure is None else str(failure)
            self._news.set()

    async def _wait(self) -> None:
        self._news.clear()
        await self._news.wait()

    async def _started(self, connector: Connector) -> None:
        try:
            async with self._engine.cluster.delays.timeout(self._engine.request_timeout):
                while connector.state.role == "starting":
                    await self._wait()
        except TimeoutError:
            reason = (connector.state.error or "the database does not answer").removesuffix(".")
            raise SourceUnavailable(
                f"The connector of feed {self.feed} could not begin in time: {reason}."
            ) from None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FIRST_READ_S):
                while connector.state.role == "running" and not connector.state.is_current:
                    await self._wait()
        self._failure.check()


def _is_rejection(error: BaseException, connector: Connector) -> bool:
    """Whether the database or the settings have ended a start, and not the cluster or a signal."""
    if isinstance(error, SourceUnavailable):
        return isinstance(connector.last_error, SourceUnavailable)
    return isinstance(error, SourceError | ConfigError | Misuse)
