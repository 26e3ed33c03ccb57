"""The controller's decision about a note of a gateway, as a pure function."""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING

from aegis_cluster import versions
from aegis_cluster.cluster.metadata import ChangeNotes
from aegis_cluster.errors import Refused
from aegis_cluster.limits import NOTES_MAX, NOTES_PER_OWNER_MAX

if TYPE_CHECKING:
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.wire.messages.notes import Note


def set_note(
    table: MetadataTable, note: Note, now_ms: int, *, replaces: bool
) -> ChangeNotes | None:
    """Store a note, and remove those that have expired or are too many. Returns None if nothing
    changes. Raises `Refused`."""
    if not versions.supports_feature(versions.GATEWAY_NOTES, table.release):
        raise versions.not_finalized("Notes", table.release)
    known = table.notes.get(note.key)
    if known == note:
        return None
    if known is not None and known.expires_ms > now_ms and not replaces:
        raise Refused("The key has another note.", key=note.key)
    others = (it for it in table.notes.values() if it.key != note.key and it.expires_ms > now_ms)
    kept = sorted(others, key=attrgetter("expires_ms"), reverse=True)
    surplus = [it for it in kept if it.owner == note.owner][NOTES_PER_OWNER_MAX - 1 :]
    staying = {it.key for it in kept[: NOTES_MAX - 1]} - {it.key for it in surplus}
    added = (note,) if note.expires_ms > now_ms else ()
    removed = tuple(sorted(table.notes.keys() - staying))
    return ChangeNotes(added, removed) if added or removed else None
