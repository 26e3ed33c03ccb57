"""Mistakes to plant in the event store's client and in change capture, as in `client_mistakes`."""

from __future__ import annotations

import asyncio
import os
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from aegis_cluster import Checkpoint
from aegis_cluster.cdc.envelope import RowChange
from aegis_cluster.cdc.feed_log import FeedLog
from aegis_cluster.cdc.mirror.mirror import Mirror
from aegis_cluster.cdc.sqlite import source
from aegis_cluster.client.read.checkpoint import BatchSpan, Point
from aegis_cluster.event import subscription
from aegis_cluster.event.append_queue import AppendQueue
from aegis_cluster.event.link import EventStoreClient
from aegis_cluster.event.projection import ProjectionRunner
from aegis_cluster.event.projections.writer import ProjectionWriter
from aegis_cluster.event.reader import EventChunk
from aegis_cluster.event.shared_requests import SharedRequests
from aegis_cluster.event.subscription import EventSubscription

if TYPE_CHECKING:
    from collections.abc import Iterator

    import pytest

    from aegis_cluster.cdc.envelope import RowImage
    from aegis_cluster.cdc.events import ChangeSource
    from aegis_cluster.cdc.source import SourceBatch
    from aegis_cluster.event.model import Event
    from aegis_cluster.wire.descriptions import TopicInfo
    from aegis_cluster.wire.messages.feeds import FeedPosition

# ---- the event store


def a_position_is_committed_before_its_rows(patch: pytest.MonkeyPatch) -> None:
    right = ProjectionWriter.apply

    async def apply(
        self: ProjectionRunner, events: list[Event], begin: Checkpoint, end: Checkpoint
    ) -> bool:
        if not right(self._writer, [], begin, end):
            return False
        await asyncio.sleep(0.2)
        return right(self._writer, events, end, end)

    patch.setattr(ProjectionRunner, "_apply_or_skip", apply)


def a_projection_does_not_see_that_another_one_has_moved_it(patch: pytest.MonkeyPatch) -> None:
    right = ProjectionWriter.load_position
    patch.setattr(
        ProjectionWriter,
        "load_position",
        lambda self: any(self.checkpoint.offsets.values()) or right(self),
    )


def an_append_is_tried_again_without_its_ids(patch: pytest.MonkeyPatch) -> None:
    right = SharedRequests.ask
    tried: list[Any] = []

    async def ask(self: Any, leader: Any, fields: Any, *rest: Any) -> Any:
        if any(earlier is fields for earlier in tried):
            for stream in getattr(fields, "streams", ()):
                stream.ids = os.urandom(len(stream.ids))
        tried.append(fields)
        return await right(self, leader, fields, *rest)

    patch.setattr(SharedRequests, "ask", ask)


def partitions_are_appended_to_one_by_one(patch: pytest.MonkeyPatch) -> None:
    """An append to streams in several partitions has no common transaction."""
    right = AppendQueue.append

    async def append(self: AppendQueue, writes: Any, *rest: Any) -> Any:
        return [done for write in writes for done in await right(self, [write], *rest)]

    patch.setattr(AppendQueue, "append", append)


def a_writer_forgets_the_stamps_that_it_has_seen(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(EventStoreClient, "_seen", 0)


def a_reader_passes_an_idle_partition_without_a_seal(patch: pytest.MonkeyPatch) -> None:
    right = EventStoreClient.seal
    patch.setattr(EventStoreClient, "seal", lambda self, partitions, _: right(self, partitions, 0))


def the_parts_of_an_append_get_stamps_of_their_own(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(EventStoreClient, "reserve", lambda *_: asyncio.sleep(0, 0))


def a_projection_takes_partitions_as_they_come(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(subscription, "MergingReader", subscription.EventReader)


def a_subscription_goes_on_one_too_far(patch: pytest.MonkeyPatch) -> None:
    right = EventSubscription._follow

    def follow(self: EventSubscription, info: TopicInfo, begin: Checkpoint) -> Any:
        return right(self, info, Checkpoint.of({p: n + (n > 0) for p, n in begin.offsets.items()}))

    patch.setattr(EventSubscription, "_follow", follow)


def what_came_behind_the_index_is_skipped(patch: pytest.MonkeyPatch) -> None:
    """After it has read a stream by its index, a subscription continues at the end of the log."""
    right = EventSubscription._stream_so_far

    async def so_far(self: EventSubscription, name: str, partition: int) -> Any:
        async for chunk in right(self, name, partition):
            yield chunk
        await asyncio.sleep(0.1)
        yield EventChunk(
            [], {partition: [BatchSpan.before(Point(await self._store.end_of(partition)))]}
        )

    patch.setattr(EventSubscription, "_stream_so_far", so_far)


# ---- change capture


def a_change_is_trimmed_before_it_is_in_the_feed(patch: pytest.MonkeyPatch) -> None:
    right = source._Database.read

    def read(self: source._Database) -> SourceBatch | None:
        batch = right(self)
        if batch is not None and batch.token is not None:
            self.confirm(batch.token)
            self._trim(force=True)
        return batch

    patch.setattr(source._Database, "read", read)


def a_feed_goes_on_one_too_far(patch: pytest.MonkeyPatch) -> None:
    """A connector that takes over a feed skips one change."""
    right = FeedLog.fence

    async def fence(self: FeedLog, *holder: Any) -> list[FeedPosition]:
        found = await right(self, *holder)
        return [replace(position, major=position.major + 1) for position in found]

    patch.setattr(FeedLog, "fence", fence)


def a_feed_is_read_before_its_old_writer_is_fenced(patch: pytest.MonkeyPatch) -> None:
    """Changes that the old writer adds between the two steps are written again."""
    read_right, fence_right = FeedLog.read, FeedLog.fence
    positions: dict[FeedLog, list[FeedPosition]] = {}

    async def read(self: FeedLog, deadline: float) -> list[FeedPosition]:
        positions[self] = await read_right(self, deadline)
        return positions[self]

    async def fence(self: FeedLog, *holder: Any) -> list[FeedPosition]:
        await fence_right(self, *holder)
        return positions[self]

    patch.setattr(FeedLog, "read", read)
    patch.setattr(FeedLog, "fence", fence)


def rows_are_read_while_the_log_has_news(patch: pytest.MonkeyPatch) -> None:
    """The feed has changes after a part of the snapshot that already contains them."""
    right = source._Database._log_rows
    patch.setattr(source.Snapshots, "_is_behind", lambda self: False)
    patch.setattr(
        source._Database,
        "_log_rows",
        lambda self: ([], True) if self._snapshots.pending else right(self),
    )


def an_update_is_applied_before_the_insert_it_follows(patch: pytest.MonkeyPatch) -> None:
    right = Mirror._changes
    patch.setattr(Mirror, "_changes", lambda self, changes: right(self, changes[::-1]))


def a_row_with_another_key_is_an_update(patch: pytest.MonkeyPatch) -> None:
    def one_change(
        table: ChangeSource, op: str, position: tuple[int, int], ts_ms: int,
        before: RowImage | None, after: RowImage | None,
    ) -> Iterator[RowChange]:  # fmt: skip
        key = (after or before).key  # type: ignore[union-attr]
        old, new = before and before.values, after and after.values
        yield RowChange(table, op, position, ts_ms, key, old, new)

    patch.setattr(source, "changes_of_row", one_change)
