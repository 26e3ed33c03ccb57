"""Reads and writes the notes that a CDC connector appends to its writer name.

Each partition of a feed stores its position in the source database and the name of its writer.
Notes in that name say where the feed was restored from a backup (`@`), where a connector without
notes last ran (`~`), at which offset the feed was consistent (`=`), and which catalog of table
definitions applies (`^`). Every connector keeps the note of a restore, since the source and the
databases that mirror it may be ahead of a restored feed.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from aegis_cluster.wire.messages.feeds import FeedPosition


class RestoredPosition(NamedTuple):
    """The position and the next offset that a partition of a feed had in the backup."""

    position: tuple[int, int]
    end_offset: int

    def with_writer(self, name: str) -> str:
        return f"{name}@{self.position[0]}.{self.position[1]}.{self.end_offset}"


def restored_of(writer: str) -> RestoredPosition | None:
    """Return what a writer's name says; None if the feed was never restored."""
    match = re.search(r"@(\d+)\.(\d+)\.(\d+)$", writer)
    return RestoredPosition((int(match[1]), int(match[2])), int(match[3])) if match else None


def is_as_restored(partition: FeedPosition) -> bool:
    """Whether a partition is from a backup, and no connector has moved it since."""
    restored = restored_of(partition.writer)
    return restored is not None and restored.position == partition.position


def inherited_at(partition: FeedPosition) -> tuple[int, int]:
    """The position at which connectors that leave no such note in their name have last run."""
    match = re.search(r"~(\d+)\.(\d+)", partition.writer)
    return (int(match[1]), int(match[2])) if match else partition.position


def consistent_at(writer: str) -> int | None:
    """The offset of the last consistent point that a connector has noted, since no change marks it.
    None: the connector is of a release up to 0.3, or none has run since a restore."""
    match = re.search(r"=(\d+)", writer)
    return int(match[1]) if match else None


class CatalogNote(NamedTuple):
    """Which catalog a feed has.

    digest: empty after a restore, for the one that was stored last.
    since: the offset from which the partition's rows fit it; None: the feed is not there yet.
    indirect: a Bloom filter of the tables that cannot be read without the catalog.
    """

    digest: str
    since: int | None
    indirect: str = ""

    def __str__(self) -> str:
        since = "" if self.since is None else self.since
        return f"^{self.digest}:{since}{self.indirect and ':'}{self.indirect}"


def catalog_note(writer: str) -> CatalogNote | None:
    """Return what a writer's name says; None for a connector of a release up to 0.4."""
    if match := re.search(r"\^(\w*):(\d*)(?::([A-Za-z0-9+/]{20}))?", writer):
        return CatalogNote(match[1], int(match[2]) if match[2] else None, match[3] or "")
    restored = restored_of(writer) if writer.startswith("@") else None
    return None if restored is None else CatalogNote("", restored.end_offset)


def notes_after(partition: FeedPosition) -> str:
    """Return the notes that the next connector keeps behind its name."""
    notes = "~{}.{}".format(*inherited_at(partition))
    restored = restored_of(partition.writer)
    return notes if restored is None else restored.with_writer(notes)
