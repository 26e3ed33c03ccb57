"""Notices that an event store has lost events which a projection's tables contain or need."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from aegis_cluster.client.read.checkpoint import Checkpoint
from aegis_cluster.client.read.continuity import check, has_lost_records
from aegis_cluster.errors import (
    Misuse,
    OffsetOutOfRange,
)
from aegis_cluster.event.names import Filter
from aegis_cluster.event.projections.edits import (
    HOW_TO_REBUILD,
    lack_of_drop,
    lower_revision,
)
from aegis_cluster.event.withdrawn import withdrawn_events

if TYPE_CHECKING:
    from aegis_cluster.client.read.continuity import CheckpointStatus
    from aegis_cluster.event.projections.base import (
        Projection,
    )
    from aegis_cluster.event.projections.edits import EditRules
    from aegis_cluster.event.store import EventStore


class ProjectionContinuity:
    """Compares the position of one projection with the events that its store still has."""

    def __init__(self, store: EventStore, projection: Projection) -> None:
        self._store = store
        self._projection = projection

    async def objection(self, stored: tuple[int, str]) -> Misuse | OffsetOutOfRange | None:
        """Return why the tables with this stored revision and position may not be replaced."""
        name = self._projection.name
        revision = self._projection.revision
        if stored[0] > revision:
            return Misuse(lower_revision(name, revision, stored[0]))
        if await self.lacks_applied_events(Checkpoint.of(stored[1])):
            return OffsetOutOfRange(
                f"Revision {revision} of projection {name!r} would empty its tables, but the store"
                f" {self._store.topic} no longer has all events that they were built from. Run"
                f" revision {stored[0]}. Or copy what you need, and {HOW_TO_REBUILD}."
            )
        return None

    async def refusal_to_begin(self) -> str:
        """Return why new tables would be incomplete; empty if they would not."""
        if not await self.has_lost(await self.partitions()):
            return ""
        return (
            f"Projection {self._projection.name!r} would lack the oldest events of"
            f" {self._store.topic}, which retention has removed. To build its tables from the"
            f" events that are left, {HOW_TO_REBUILD}."
        )

    async def lacks_applied_events(self, checkpoint: Checkpoint) -> bool:
        read = [number for number, offset in checkpoint.offsets.items() if offset]
        return bool((await self.status(checkpoint)).reason) or await self.has_lost(read)

    async def withdrawn_events(self) -> str:
        chosen = Filter.of(self._projection.streams, self._projection.event_types)
        return await withdrawn_events(self._store, chosen)

    def loss_error(self, status: CheckpointStatus) -> OffsetOutOfRange:
        text = (
            f"Projection {self._projection.name!r} stops, and its tables are unchanged."
            f" {status.reason} To build them from the events that are left, {HOW_TO_REBUILD}."
        )
        if status.next is not None:
            text += " To keep them and continue, call `accept_loss()`, or add --accept-loss."
        return OffsetOutOfRange(text, continuity=status.continuity)

    async def partitions(self) -> Collection[int]:
        stream = Filter.of(self._projection.streams, None).name
        if stream is not None:
            return [await self._store.partition_of(stream)]
        return range(len((await self._store.info()).partitions))

    async def status(self, checkpoint: Checkpoint) -> CheckpointStatus:
        info = await self._store.info()
        engine = self._store.engine
        return await check(engine.cluster, info, checkpoint, engine.deadline(None))

    async def has_lost(self, partitions: Collection[int]) -> bool:
        info = await self._store.info()
        engine = self._store.engine
        return await has_lost_records(engine.cluster, info, partitions, engine.deadline(None))


async def obstacle_to_rebuild(
    rules: EditRules, target: object, continuity: ProjectionContinuity, position: str
) -> str:
    """Return why an edit alone may not rebuild the tables; empty if it may."""
    projection = rules.projection
    if await continuity.lacks_applied_events(Checkpoint.of(position)):
        return (
            "The store no longer has all events that the tables were built from. To do without"
            f" their results, {HOW_TO_REBUILD}."
        )
    if lack := lack_of_drop(projection, target):
        return lack
    if rules.on_edit is None and (withdrawn := await continuity.withdrawn_events()):
        return (
            f"A rebuild could change its results, because {withdrawn}. To rebuild it all the same,"
            f" give it revision = {projection.revision + 1}."
        )
    return ""
