"""Records in an event store which types of its events have upcasters.

A reader that was not given the application's store would take such events in their stored form.
With this record it can stop instead.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import aclosing
from typing import TYPE_CHECKING

from aegis_cluster.event.model import Event
from aegis_cluster.wire.event_frames import UPCASTERS_STREAM

if TYPE_CHECKING:
    from aegis_cluster.event.log import EventLog


def upcasters_note(types: Iterable[str]) -> Event:
    return Event("Upcasters", {"types": sorted(types)})


async def upcast_types(store: EventLog, deadline: float) -> frozenset[str]:
    """Return the types for which any writer has had an upcaster. This creates no topic."""
    if not await store.exists():
        return frozenset()
    async with aclosing(store._settings_events(UPCASTERS_STREAM, None, deadline)) as notes:  # noqa: SLF001
        return frozenset([kind async for note in notes for kind in note.data["types"]])
