"""Takes the slot and the publication of a change feed out of PostgreSQL.

A publication that an administrator has created, or narrowed with column lists or row filters,
stays, and gets its comment back.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Final

from aegis_cluster.cdc.postgres.connection import (
    RunQuery,
    connect,
    import_driver,
    query_runner,
    wrap_error,
)
from aegis_cluster.cdc.postgres.publication import Publication
from aegis_cluster.cdc.source import Installation

_SLOT: Final = (
    "SELECT active_pid FROM pg_replication_slots"
    " WHERE slot_name = %s AND database = current_database()"
)
"""The names of slots are shared by all databases of a server."""


def installation_in(dsn: str, database: str, slot: str) -> Installation:
    with _session(dsn, slot) as ask:
        readers = ask(_SLOT, slot)
        objects = [("replication slot", slot)] if readers else []
        obstacle = ""
        if readers and readers[0][0] is not None:
            obstacle = (
                f"The server's process {readers[0][0]} reads the slot {slot}. Stop its connector;"
                " one that is frozen or cut off counts until wal_sender_timeout."
            )
        publication = Publication(ask, slot)
        kept = ""
        if publication.number() is not None:
            if (comment := _comment_to_keep(publication, ask)) is None:
                objects.append(("publication", slot))
            else:
                kept = f"The publication {slot} stays, since an administrator has set it up."
                objects += [("comment on publication", slot)] * (comment != publication.comment)
    return Installation(database, objects, obstacle=obstacle, kept=kept)


def uninstall_from(dsn: str, slot: str) -> None:
    with _session(dsn, slot) as ask:
        if ask(_SLOT, slot):
            ask("SELECT pg_drop_replication_slot(%s)", slot)
        publication = Publication(ask, slot)
        if publication.number() is None:
            return
        if (comment := _comment_to_keep(publication, ask)) is None:
            ask(f"DROP PUBLICATION IF EXISTS {publication.quoted}")
        elif comment != publication.comment:
            ask(f"COMMENT ON PUBLICATION {publication.quoted} IS %s", comment or None)


def _comment_to_keep(publication: Publication, ask: RunQuery) -> str | None:
    """Return the comment of an administrator's publication; None if it is a connector's."""
    publication.load()
    if publication.original_comment is not None:
        return publication.original_comment
    # Releases up to 0.5 do not store who has created it.
    publication.refresh()
    for_all = ask("SELECT puballtables FROM pg_publication WHERE pubname = %s", publication.slot)
    is_narrowed = any(sent.is_narrowed for sent in publication.sent.values())
    return "" if is_narrowed or for_all == [(True,)] else None


@contextmanager
def _session(dsn: str, slot: str) -> Iterator[RunQuery]:
    try:
        with closing(connect(dsn)) as connection:
            connection.autocommit = True
            yield query_runner(connection)
    except import_driver().Error as error:
        raise wrap_error(error, slot) from error
