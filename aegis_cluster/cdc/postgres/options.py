"""The settings of a PostgreSQL source."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from aegis_cluster.cdc.table_choice import TableChoice


class Options(NamedTuple):
    """Settings of a source.

    database: the database's name, which changes contain.
    feed: the feed's name.
    slot: the name of slot and publication.
    tables: the tables to capture.
    again_if_lost: read all rows again if changes are missing.
    """

    dsn: str
    database: str
    feed: str
    slot: str
    tables: TableChoice
    again_if_lost: bool
