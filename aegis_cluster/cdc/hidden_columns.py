"""Remembers which columns a feed keeps out, so that no migration or rollback publishes them.

Settings say only what is hidden today. A column that they have hidden once stays so until `reveal`
names it. A column that appears in a table with masks may be a copy of a masked one, so it stays out
until the settings name it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from aegis_cluster.cdc.control_topic import load, store
from aegis_cluster.cdc.names import normalize_case

if TYPE_CHECKING:
    from aegis_cluster.cdc.events import ChangeSource
    from aegis_cluster.cdc.selection import CDCConfig
    from aegis_cluster.engine import StreamingEngine
    from aegis_cluster.schemas.catalog import Catalog
    from aegis_cluster.wire.descriptions import TopicInfo

COLUMNS: Final = "columns"
"""The kind of the message in the control topic."""
NEW_COLUMNS: Final = "*"
"""In `reveal`, it stands for all columns that the feed has never had."""


class TableColumns(msgspec.Struct, frozen=True):
    """The columns of a table that hides some, or has done so, in the form of `normalize_case`.

    shown: those that the feed gets, with or without a mask.
    hidden: those that were taken out of the feed, or have had a mask, and have neither now.
    withheld: those that the feed has never had.
    is_closed: a further column would be withheld too.
    """

    shown: frozenset[str] = frozenset()
    masked: frozenset[str] = frozenset()
    hidden: frozenset[str] = frozenset()
    withheld: frozenset[str] = frozenset()
    is_closed: bool = False

    def keeps_out(self, column: str) -> bool:
        if self.is_closed:
            return column not in self.shown
        return column in self.hidden or column in self.withheld

    def under(self, source: ChangeSource, config: CDCConfig, there: frozenset[str]) -> TableColumns:
        """Return the state under some settings, for a table that has these columns now."""
        masks, listed, named = (
            _normalized(source, names)
            for names in (config.masks, config.columns or (), config.reveal)
        )
        takes_new = NEW_COLUMNS in named
        hidden = (self.hidden | self.masked) - masks - named
        if listed:
            shown = listed
        elif takes_new or not (masks or self.is_closed):
            shown = there if takes_new else there - (self.withheld - named)
        else:
            shown = (self.shown & there) | masks | named
        shown -= hidden
        hidden |= (self.shown & there) - shown
        is_closed = bool(listed or (masks and not takes_new))
        return TableColumns(shown, masks, hidden, there - shown - hidden, is_closed)


class StoredColumns(msgspec.Struct, frozen=True):
    """tables: by their full names, in the form of `normalize_case`."""

    tables: dict[str, TableColumns] = {}

    def of(self, source: ChangeSource) -> TableColumns | None:
        return self.tables.get(normalize_case(source, source.full_name))

    def with_table(self, source: ChangeSource, columns: TableColumns) -> StoredColumns:
        return StoredColumns(self.tables | {normalize_case(source, source.full_name): columns})

    def with_renamed(
        self, tables: Mapping[ChangeSource, Sequence[str]], catalog: Catalog | None
    ) -> StoredColumns:
        """Pass the state of a table that is gone to a new one with its masked or shown columns."""
        if catalog is None:
            return self
        there = {normalize_case(source, source.full_name) for source in tables}
        gone = [state for name, state in self.tables.items() if name not in there]
        columns = self
        for source, names in tables.items():
            if self.of(source) is None and not catalog.named(source.full_name):
                for state in gone:
                    if (state.masked or state.shown) <= _normalized(source, names):
                        columns = columns.with_table(source, state)
        return columns

    def under(
        self,
        tables: Mapping[ChangeSource, Sequence[str]],
        configs: Mapping[ChangeSource, CDCConfig],
    ) -> StoredColumns:
        """Return the state for the database's present tables. A table that is gone keeps its own,
        since a migration may bring it back."""
        states = dict(self.tables)
        # A renamed table, or a new partition, has the columns that are withheld under another name.
        withheld = frozenset[str]().union(*(state.withheld for state in states.values()))
        for source, columns in tables.items():
            config = configs[source]
            there = _normalized(source, columns)
            state = self.of(source)
            if state is None and (config.masks or config.columns):
                state = TableColumns(frozenset() if config.columns else there - withheld)
            if state is not None:
                name = normalize_case(source, source.full_name)
                states[name] = state = state.under(source, config, there)
                if not (state.is_closed or state.masked or state.hidden or state.withheld):
                    del states[name]
        return StoredColumns(states)

    def unnamed(self, source: ChangeSource, config: CDCConfig, columns: Sequence[str]) -> list[str]:
        """Return the columns that settings would publish, were they not kept out."""
        if (state := self.of(source)) is None:
            return []
        if config.columns:
            wanted = state.hidden & _normalized(source, config.columns)
        else:
            wanted = state.hidden if config.masks else state.hidden | state.withheld
        return [column for column in columns if normalize_case(source, column) in wanted]


async def load_columns(engine: StreamingEngine, feed: TopicInfo) -> StoredColumns:
    name = f"{feed.name}/{feed.identity}"
    return await load(engine, COLUMNS, name, StoredColumns) or StoredColumns()


async def store_columns(engine: StreamingEngine, feed: TopicInfo, columns: StoredColumns) -> None:
    payload = msgspec.json.decode(msgspec.json.encode(columns, order="sorted"))
    await store(engine, COLUMNS, f"{feed.name}/{feed.identity}", payload)


def closed_at(source: ChangeSource, shown: Iterable[str], masked: Iterable[str]) -> TableColumns:
    """Return the state of a table whose feed has these columns."""
    return TableColumns(_normalized(source, shown), _normalized(source, masked), is_closed=True)


def how_to_reveal(table: str, columns: Sequence[str]) -> str:
    names = ("the unlisted columns" if name == NEW_COLUMNS else name for name in columns)
    return (
        f"The feed hides {', '.join(names)} of {table}, which these settings would publish. If"
        " this version is a rollback, give it the newer settings. To publish that, set"
        f" reveal={[*columns]!r} in the settings of {table}."
    )


def _normalized(source: ChangeSource, columns: Iterable[str]) -> frozenset[str]:
    return frozenset(normalize_case(source, column) for column in columns)
