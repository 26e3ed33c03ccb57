"""Finds tables that were created, dropped, renamed or altered, and requests new snapshots of them.

The stream has only changes of rows. So the catalog is compared with each table's `TableVersion`
from time to time, and at the start with the one that the last connector saved.

A basis is the oid, key and columns that the change feed's rows match. It is void if those rows have
to be truncated, and unsure if they may have unlisted columns. Its stamp has the versions of the
table's system catalog rows.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from aegis_cluster.cdc.postgres.basis import OUTDATED
from aegis_cluster.cdc.postgres.snapshot import (
    DONE,
    EMPTY,
    FORGET,
    QUEUED_MAX,
    READ,
    RequestedTable,
)
from aegis_cluster.errors import SourceError, SourceUnavailable
from aegis_cluster.host import system

if TYPE_CHECKING:
    from aegis_cluster.cdc.names import Tables
    from aegis_cluster.cdc.postgres.basis import CapturedTable, Name, TableVersion
    from aegis_cluster.cdc.postgres.output import Output
    from aegis_cluster.cdc.postgres.pgoutput import Relation
    from aegis_cluster.cdc.postgres.publication import Publication
    from aegis_cluster.cdc.postgres.rows import TableRows
    from aegis_cluster.cdc.postgres.stream import ChangeStream
    from aegis_cluster.cdc.postgres.system_catalog import SystemCatalog
    from aegis_cluster.schemas.catalog import Catalog

CATALOG_INTERVAL_S: Final = 5.0
"""The interval between comparisons with the catalog, in seconds."""
SLOW_LOOK_S: Final = 0.25
"""A comparison that takes longer is not repeated before its time."""
log = logging.getLogger(__name__)


@dataclass
class TableWatch:
    """Compares the tables of the database with the feed's rows."""

    _system_catalog: SystemCatalog
    _publication: Publication
    _output: Output
    _stream: ChangeStream
    _on_tables: Callable[[Tables], None]
    basis: dict[Name, TableVersion] = field(default_factory=dict)
    """The version of each table that the feed's rows match."""
    look_at: float = 0.0
    is_sure: bool = False
    """Whether the tables were compared since the stream last described one, as after an ALTER."""
    _look_s: float = 0.0
    _number: int | None = None
    """The publication's id."""
    _described: dict[int, set[tuple[Name, tuple[str, ...]]]] = field(default_factory=dict)
    """The names and columns of each table in the stream since the last comparison, by the table's
    id."""
    _unsaved: int | None = None
    """The number of the mark that has to be in the feed before `basis` is saved."""
    _reported_schema: Catalog | None = None
    _traces: object = None
    """A checksum of partitions and enums before the last comparison; None: the database
    has neither."""

    def start(self) -> None:
        """Create the publication if it does not exist, and load the basis that it stores."""
        publication = self._publication
        system_catalog = self._system_catalog
        tables = self._report(publication.saved)
        self._number, missing = publication.number(), system_catalog.missing()
        if self._number is not None:
            if missing:
                log.warning("%s has no table %s yet.", system_catalog.database, ", ".join(missing))
        elif missing or not (tables or system_catalog.may_be_empty):
            raise system_catalog.nothing(missing)
        else:
            publication.create(tables.values())
            publication.refresh()
            self._number = publication.number()
            if publication.sends_generated:  # the tables have more columns now
                tables = self._report({})
        self._publish_only(tables)
        self.basis = dict(publication.saved)

    def _report(self, known: Mapping[Name, TableVersion]) -> dict[Name, CapturedTable]:
        """Read the tables, and notify the connector if they differ from the known ones."""
        system_catalog = self._system_catalog
        traces = self._system_catalog.traces()
        tables = system_catalog.read_tables()
        self._check_publication()
        catalog = system_catalog.catalog()
        if catalog != self._reported_schema or system_catalog.all_tables != known:
            try:
                self._on_tables(system_catalog.since(known, catalog))
            except SourceError:
                self._publication.repair()  # a stopped connector must not block the application
                raise
        has_some = any(
            table.parents or table.is_partitioned or any(column.members for column in table.columns)
            for table in catalog.tables
        )
        self._reported_schema = catalog
        self._traces = traces if has_some else None
        return tables

    def reset(self) -> None:
        """Reset the basis to the current tables, before all rows are read."""
        tables = self._system_catalog.read_tables()
        self._publish_only(tables)
        self.basis = {name: tables[name].basis for name in self._publication.tables}
        self._save(self.basis)

    def published(self, name: Name) -> None:
        """Note that the connector has published a table, which it reads next."""
        tables = self._system_catalog.read_tables()
        self._publish_only(tables)
        have = self.basis.get(name)
        saved = self._publication.saved
        now = tables[name].basis.stamp if name in tables else None
        if now and have and have.stamp and not have.stamp.published:
            # A table is listed if the publication names it, and not only its schema.
            stamp = replace(have.stamp, published=now.published, is_listed=now.is_listed)
            self.basis[name] = have._replace(stamp=stamp)
            if saved.get(name) == have:
                self._save({**saved, name: self.basis[name]})

    def _check_publication(self) -> None:
        """Raise `SourceError` if the publication does not send all changes. The tables are read
        again once it does."""
        publication = self._publication
        objection = publication.objection()
        if objection is not None:
            if publication.saved:
                self._save({name: basis.void() for name, basis in publication.saved.items()})
            raise SourceError(objection)

    def _publish_only(self, tables: Collection[Name]) -> None:
        before = self._publication.left_out
        self._publication.keep(tables)
        self._stream.unwanted = (self._stream.unwanted - before) | self._publication.left_out

    def _save(self, basis: Mapping[Name, TableVersion]) -> None:
        self._publication.save(
            {
                name: table if self._covers(name, table, table) else table.unsure()
                for name, table in basis.items()
            }
        )

    def _covers(self, name: Name, have: TableVersion, now: TableVersion) -> bool:
        """Whether two bases cover all names and columns of a table in the stream since the last
        comparison."""
        return all(
            called == name and have.had(columns, now)
            for called, columns in self._described.get(have.oid, ())
        )

    # ---- comparisons with the catalog

    def doubt(self) -> None:
        """Notice a new partition or member of an enum, before the feed counts as consistent."""
        if self.is_sure and self._traces is not None:
            self.is_sure = self._system_catalog.traces() == self._traces

    def make_sure(self) -> None:
        """Compare the tables now if one may have been altered."""
        if not self.is_sure and self._look_s < SLOW_LOOK_S:
            self.look_at = 0.0
            self.check_if_due()

    def check_if_due(self) -> None:
        """Compare the tables with the catalog if it is time. The feed gets requests for snapshots
        once the stream has passed all earlier changes."""
        output = self._output
        publication = self._publication
        is_due = system.monotonic() >= self.look_at and output.progress.stage == DONE
        to_save = self._unsaved is not None and output.is_committed(self._unsaved)
        if (is_due or to_save) and publication.number() != self._number:
            raise SourceUnavailable(f"The publication {publication.slot} was dropped.")
        if to_save:
            self._save(self.basis)
            self._unsaved = None
        if not is_due:
            return
        begun = system.monotonic()
        self.look_at = begun + CATALOG_INTERVAL_S
        tables = self._report(self._system_catalog.all_tables)
        self._publish_only(tables)
        before = dict(self.basis)
        for name in sorted(before.keys() | tables.keys()):
            if not self._compare(name, before.get(name), tables.get(name)):
                self.look_at = 0.0  # the next comparison finds the rest
                break
            if name in tables:
                self._described.pop(tables[name].basis.oid, None)
        self.is_sure = bool(self.look_at)
        self._look_s = system.monotonic() - begun
        if self.basis != (publication.saved if self._unsaved is None else before):
            self._unsaved = output.progress.number

    def _compare(self, name: Name, have: TableVersion | None, table: CapturedTable | None) -> bool:
        """Compare one table with the feed's rows. Returns False if too many tables already wait for
        snapshots."""
        system_catalog = self._system_catalog
        asked = self._output.progress.asked
        if table is None and (name in system_catalog.present or not system_catalog.is_wanted(name)):
            if have is not None:
                self.basis[name] = OUTDATED  # the table exists, but is no longer captured
            return True
        steps = [waiting.step for waiting in asked if waiting.name == name]
        # A request's step is `READ`, `EMPTY` (truncate, then read) or `FORGET` (only truncate).
        waits = steps[-1:] not in ([], [FORGET])
        if table is not None and waits and have is None:
            self.basis[name] = table.basis  # an earlier connector has requested its snapshot
            return True
        is_published = name in self._publication.tables
        # If a table was renamed for a while, the feed has those changes under the other name.
        still_fits = (
            table and have and table.still_fits(have) and self._covers(name, have, table.basis)
        )
        gap = table and have and have.oid == table.basis.oid and system_catalog.gap(table, have)
        if table and have and still_fits and not gap and (waits or is_published):
            self.basis[name] = table.basis.after(have)
            return True
        if len(asked) >= QUEUED_MAX:
            return False
        if table is None:
            log.info("Table %s.%s of %s was dropped.", *name, system_catalog.database)
            del self.basis[name]
            self._output.ask_for(RequestedTable(*name, FORGET))
            return True
        self.basis[name] = table.basis
        is_void = have is not None and (have.is_void(table.basis) or not is_published)
        if gap:
            is_void = is_void or gap.is_void
            text = "Table %s.%s of %s %s, so its rows are read again."
            log.info(text, *name, system_catalog.database, gap.reason)
        else:
            log.info("Table %s.%s of %s is new or was altered.", *name, system_catalog.database)
        self._output.ask_for(RequestedTable(*name, EMPTY if is_void else READ))
        return True

    # ---- descriptions in the stream

    def described(self, relation: Relation) -> TableRows:
        """Return the writer for a table's rows. The stream describes a table before it sends its
        rows."""
        self.is_sure = False
        name = (relation.schema, relation.table)
        identity = tuple(column.name for column in relation.columns if column.is_key)
        is_full = relation.identity == "f"
        is_wanted = self._system_catalog.is_wanted(name)
        is_kept = (is_full or identity) and relation.oid not in self._publication.left_out
        if is_wanted and is_kept:
            self._stream.unwanted.discard(relation.oid)
        else:  # the table was to be captured, or had a key, at the time of these changes
            self._stream.unwanted.add(relation.oid)
        columns = [(column.name, column.type_oid, column.modifier) for column in relation.columns]
        names = tuple(column.name for column in relation.columns)
        self._note(relation.oid, name, names, is_wanted=is_wanted)
        # The columns are in the key's own order, as in a snapshot. The stream has them in the
        # table's order.
        key = tuple(
            column for column, _ in self._system_catalog.key(relation.oid) if column in names
        )
        if not is_full and {*key} != {*identity}:
            key = identity  # the table had another key at that time
        self._void_others(relation.oid, name, key if is_kept else None)
        return self._system_catalog.rows(name, columns, key, identity)

    def _void_others(self, oid: int, name: Name, key: tuple[str, ...] | None) -> None:
        """Note that the stream has changes of a table under another name or key than its basis, or
        that they are skipped (key: None). The table may be as before at the next comparison."""
        if (self._stream.commit_lsn or 0) < self._output.position[0]:
            return  # an earlier connector has seen these changes
        asked = self._output.progress.asked
        emptied = {request.name for request in asked if request.step != READ}
        if name in emptied:
            return  # the truncate comes after these changes
        for known, have in self.basis.items():
            is_other = have.oid == oid and (known, have.key) != (name, key)
            if is_other and known not in emptied and have != have.void():
                self.basis[known] = have.void()
                self._save({**self._publication.saved, known: have.void()})

    def _note(self, oid: int, name: Name, columns: tuple[str, ...], *, is_wanted: bool) -> None:
        """Save a table's name and columns that no comparison has found yet. This comes before the
        feed gets such rows, since the connector may die before its next comparison."""
        self._described.setdefault(oid, set()).add((name, columns))
        before = self._publication.saved
        saved = before.get(name)
        if saved is None and is_wanted:  # a table has this name temporarily, or from now on
            self.basis.setdefault(name, OUTDATED)
            self._save({**before, name: OUTDATED})
        elif saved and not saved.is_unsure and not self._covers(name, saved, saved):
            self._save(before)
