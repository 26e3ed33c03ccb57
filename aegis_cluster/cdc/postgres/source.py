"""Captures PostgreSQL by a logical replication slot, with the plugin `pgoutput`.

`reader` does the work in a thread. This module connects it to the connector.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.quantities import parse_size
from aegis_cluster.cdc.edits.decision import SourceDefinition
from aegis_cluster.cdc.postgres.checks import check_database
from aegis_cluster.cdc.postgres.connection import (
    LOCK_MS,
    TIMED_OUT,
    UNDEFINED,
    connect,
    import_driver,
    query_runner,
    wrap_error,
)
from aegis_cluster.cdc.postgres.options import Options
from aegis_cluster.cdc.postgres.output import MarkToken
from aegis_cluster.cdc.postgres.probe import PostgresInspector
from aegis_cluster.cdc.postgres.publication import Publication
from aegis_cluster.cdc.postgres.reader import PostgresReader
from aegis_cluster.cdc.postgres.removal import installation_in, uninstall_from
from aegis_cluster.cdc.postgres.retention import (
    PostgresLag,
    dropped_slot_message,
    retained_log,
    retention_warning,
)
from aegis_cluster.cdc.source_thread import LogSource
from aegis_cluster.cdc.table_choice import TableChoice
from aegis_cluster.databases.address import Address
from aegis_cluster.databases.names import name_of
from aegis_cluster.errors import AegisError, ConfigError, SourceError, SourceUnavailable
from aegis_cluster.schemas.catalog import POSTGRES

if TYPE_CHECKING:
    from aegis_cluster.cdc.checks import CaptureCheck
    from aegis_cluster.cdc.names import Tables
    from aegis_cluster.cdc.source import Installation, PartitionResumeState

SLOT_MS: Final = 20_000
SLOT_MS_MAX: Final = 3_600_000
"""The first and the longest timeout for creating a slot. It has to be longer than every transaction
that was open when it began, so each attempt may take twice as long as the one before."""
log = logging.getLogger(__name__)


def default_slot(feed: str) -> str:
    """Return the name of a feed's replication slot and publication."""
    return "aegis_" + re.sub(r"[^a-z0-9_]", "_", feed.lower())[:50]


class PostgresSource(LogSource[PostgresReader]):
    """A database of a PostgreSQL server with `wal_level = logical`.

    dsn: `postgresql://user@host/database`. The user has the attribute REPLICATION and owns the
        tables, or is a superuser.
    tables: patterns, or names with the schema where it is not `public`; None: all of the user's
        tables.
    exclude: names or patterns of tables to leave out.
    descendants: also capture the partitions and child tables of `tables`, including later ones.
    name: the feed's name; None: the database's name.
    slot: the name of the slot and the publication; None: `aegis_` and the feed's name.
    on_lost_slot: what to do if the slot is lost: `"stop"`, or `"snapshot"` to create a new one and
        read all rows again (after a `Truncate` of each table).
    keeps_max: how much of its log the server may keep for the slot, as `"50GB"`. A slot that keeps
        more is dropped, and counts as lost. None: as much as the server allows.

    The source needs psycopg2: `pip install 'aegis-cluster[postgres]'`.

    Its methods, apart from `lag`, are for this package.
    """

    def __init__(
        self,
        dsn: str,
        *,
        tables: str | Sequence[str] | None = None,
        exclude: str | Sequence[str] = (),
        descendants: bool = False,
        name: str | None = None,
        slot: str | None = None,
        on_lost_slot: str = "stop",
        keeps_max: str | int | None = None,
    ) -> None:
        psycopg2 = import_driver()
        try:
            parts = psycopg2.extensions.parse_dsn(dsn)
        except psycopg2.ProgrammingError as error:
            text = str(error).strip()
            raise ConfigError(f"The address of PostgreSQL cannot be read: {text}.") from error
        database = str(parts.get("dbname") or parts.get("user") or "postgres")
        super().__init__(name or database, on_lost_slot)
        wanted = TableChoice.of(tables, exclude)._replace(descendants=descendants)
        self._slot = slot or default_slot(self._name)
        if not re.fullmatch("[a-z0-9_]+", self._slot):
            raise ConfigError(
                f"slot = {slot!r}; allowed: small letters a to z, digits and '_'.", key="slot"
            )
        try:
            self._keeps_max = None if keeps_max is None else parse_size(keeps_max)
        except ValueError as error:
            raise ConfigError(f"keeps_max: {error}.", key="keeps_max") from None
        self._dsn = dsn
        self._place = name_of(Address(dsn, True))
        self._options = Options(dsn, database, self._name, self._slot, wanted, self.may_start_over)
        self.definition = SourceDefinition.of(POSTGRES, wanted, slot=self._slot)
        self.blocked: dict[str, str] = {}
        """Warnings of the tables whose updates fail because they are published."""
        self._tries = 0
        """The number of attempts to create a slot that took too long."""
        self._is_stuck = False
        """Whether the log has changes from a time without the publication. The server fails there
        even if the publication has its name again."""

    async def open(self, feed: str, points: Sequence[PartitionResumeState], rows_max: int) -> None:
        """See `Source.open`."""

        def start() -> None:
            slot_ms = min(SLOT_MS * 2**self._tries, SLOT_MS_MAX)
            self._database = PostgresReader(
                self._options, self.on_tables, self.warnings, rows_max, slot_ms, self.blocked
            )
            self._database.share_signal_tables(self.signal_tables)
            is_stuck = self._is_stuck
            self._is_stuck = False
            self._database.start(points, is_stuck=is_stuck)

        await self._begin(start)

    async def confirm(self, token: Any) -> None:
        """See `Source.confirm`."""
        if isinstance(token, MarkToken):
            self._opened().confirm(token)

    @property
    def may_pause(self) -> bool:
        """Whether the next changes may wait in the server, to be read together."""
        return self._database is not None and self._database.may_pause

    async def lag(self) -> PostgresLag:
        """Return the feed's lag behind the server. Raises `SourceUnavailable`."""
        return await self._run(self._opened().lag)

    async def tend(self) -> str | None:
        """Drop the slot if it keeps more log than `keeps_max`. Returns a warning if it keeps much
        log or delays commits. It also works while the source is not open, since the server keeps
        its log then."""
        if self._thread is None:
            return await asyncio.to_thread(self._tend_alone)
        return await self._run(lambda: self._opened().tend(self._keeps_max))

    def _tend_alone(self) -> str | None:
        psycopg2 = import_driver()
        with contextlib.suppress(psycopg2.Error), contextlib.closing(connect(self._dsn)) as session:
            session.autocommit = True
            ask = query_runner(session)
            ask(f"SET lock_timeout = {LOCK_MS}")
            publication = Publication(ask, self._slot)
            if publication.load():
                publication.repair()
            have = retained_log(ask, self._slot)
            if have is None or have.is_read:  # another connector checks it
                return None
            if not have.is_above(self._keeps_max):
                return retention_warning(self._slot, have, self._keeps_max)
            ask("SELECT pg_drop_replication_slot(%s)", self._slot)
            log.warning(dropped_slot_message(self._slot, have))
        return None

    def _table_of(self, chunk: Sequence[Any]) -> str:
        return ".".join(chunk[:2])

    def probe(self, opened: contextlib.ExitStack) -> PostgresInspector:
        """Open the database for a verification.

        opened: gets what has to be closed.
        """
        return PostgresInspector(self._options, opened)

    def installation(self) -> Installation:
        """Return the slot and the publication that the capture has in the database."""
        return installation_in(self._dsn, self._place, self._slot)

    def uninstall(self) -> None:
        """Drop them, as `aegis cdc remove --only database` does. No connector may be running."""
        uninstall_from(self._dsn, self._slot)

    async def _interrupt(self) -> None:
        await super()._interrupt()
        if self._database is not None:
            await asyncio.to_thread(self._database.interrupt)

    def _checks(self, on_tables: Callable[[Tables], None]) -> Iterator[CaptureCheck]:
        return check_database(self._options, self._keeps_max, on_tables)

    def _explained(self, error: Exception) -> AegisError | None:
        if isinstance(error, SystemError) and isinstance(error.__cause__, import_driver().Error):
            error = error.__cause__  # psycopg2 returned a message and failed in the same call
        if isinstance(error, import_driver().Error):
            if error.pgcode == TIMED_OUT:
                self._tries += 1
            self._is_stuck |= error.pgcode == UNDEFINED and "publication" in str(error)
            return wrap_error(error, self._slot)
        if isinstance(error, UnicodeDecodeError):
            return SourceError(
                "A key has text that is not UTF-8. Correct it, or exclude its table."
            )
        if isinstance(error, OSError):
            return SourceUnavailable(
                f"An open transaction cannot be stored in a temporary file (TMPDIR): {error}."
            )
        return None
