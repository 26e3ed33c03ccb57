"""Mistakes that show only with age. Each function patches the product during one test."""

from __future__ import annotations

import asyncio
import itertools

from aegis_cluster.basics.concurrency import backoff
from aegis_cluster.broker.groups.forgetting import DeletedTopicCleaner
from aegis_cluster.broker.maintenance.retention import Retention
from aegis_cluster.broker.replica.settled import CleanPoint
from aegis_cluster.broker.subscriptions import holds
from aegis_cluster.broker.subscriptions.coordinator import SubscriptionCoordinator
from aegis_cluster.broker.subscriptions.dispatcher import Dispatcher
from aegis_cluster.broker.transactions import coordinator
from aegis_cluster.client.publish.accumulator import Accumulator
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.client.subscriptions.session import SubscriptionSession
from aegis_cluster.errors import Unavailable
from aegis_cluster.kafka.leaders import LeaderCache
from aegis_cluster.storage import store
from aegis_cluster.storage.compaction import segments
from aegis_cluster.storage.files.manifest import write_manifest
from aegis_cluster.storage.files.reserve import SpaceReserve
from aegis_cluster.storage.files.shard_disk import ShardDisk
from aegis_cluster.storage.log.segment import HandleCache
from aegis_cluster.storage.store import ShardStore


def _after(patch, kind, name, also):
    """Call `also` with the same arguments after each call of a method."""
    original = getattr(kind, name)

    def both(*arguments, **options):
        result = original(*arguments, **options)
        also(*arguments, **options)
        return result

    patch.setattr(kind, name, both)


def a_reader_gives_up_after_an_hour(patch):
    since = {}

    def give_up(self, cursor, error=None):
        now = asyncio.get_running_loop().time()
        if cursor.failures == 1:
            since[cursor] = now
        elif now - since[cursor] > 3_600:
            self._fail(Unavailable("No leader for an hour."))

    _after(patch, Fetcher, "_pause", give_up)


def the_pause_of_a_reader_overflows(patch):
    patch.setattr(backoff, "_RAISES_MAX", 10**9)


def a_queue_holds_nothing(patch):
    patch.setattr(holds, "_needed_by", lambda *_: ())


def a_worker_gives_up_in_an_outage(patch):
    patch.setattr(SubscriptionSession, "_keep_on", lambda _, work: work())


def the_queues_of_deleted_topics_stay(patch):
    patch.setattr(SubscriptionCoordinator, "_drop_orphans", lambda _: None)


def delays_stand_still_with_their_coordinator(patch):
    patch.setattr(Dispatcher, "shorten_delays", lambda *_: None)


def expired_segments_stay_on_the_disk(patch):
    patch.setattr(Retention, "_delete_segments", lambda *_: None)


def tombstones_never_expire(patch):
    patch.setattr(CleanPoint, "with_tombstone_times", lambda self, *_: self)


def a_compacted_topic_grows_with_every_write(patch):
    """Every frame stays, without its records, and so does every segment."""
    patch.setattr(segments._Rewriting, "_may_go", lambda *_: False)
    patch.setattr(segments._Rewriting, "_joins", lambda *_: False)


def the_files_of_deleted_topics_stay(patch):
    _after(patch, ShardStore, "remove_log", lambda self, _: self.logs.removed.pop())


def making_room_needs_room(patch):
    """The reserve is given away as soon as the disk is full, and a removal begins with a write."""
    move_to_removed = store.move_to_removed

    def give_away(self, free_bytes):
        if 2 * free_bytes < self.left:
            self.release(self.left)

    def mark_first(disk, node_dir, entry):
        write_manifest(disk, node_dir, entry._replace(removing=True))
        move_to_removed(disk, node_dir, entry)

    update = SpaceReserve.update
    patch.setattr(SpaceReserve, "update", lambda *both: give_away(*both) or update(*both))
    patch.setattr(store, "move_to_removed", mark_first)
    patch.setattr(store, "shorten_journals", lambda *_: None)


def files_are_never_closed_for_others(patch):
    patch.setattr(ShardDisk, "_close", lambda *_: 0)


def removed_segments_stay_open(patch):
    handles = []
    _after(patch, HandleCache, "pin", lambda _, segment: handles.append(segment.handle))
    _after(patch, HandleCache, "touch", lambda _, segment: handles.append(segment.handle))


def each_reader_leaves_a_connection(patch):
    lanes = itertools.count(1)

    def connect(self, cluster, *_, **__):
        cluster.link(cluster.metadata.control_endpoints()[0], next(lanes))

    _after(patch, Fetcher, "__init__", connect)


def transactional_ids_are_never_forgotten(patch):
    patch.setattr(coordinator, "FORGET_AT_ONCE", 0)


def a_group_keeps_what_it_knew_of_deleted_topics(patch):
    patch.setattr(DeletedTopicCleaner, "tick", lambda *_: None)


def a_producer_keeps_the_lanes_of_deleted_topics(patch):
    patch.setattr(Accumulator, "_drop_deleted", lambda _: None)


def a_gateway_keeps_the_leaders_of_deleted_topics(patch):
    patch.setattr(LeaderCache, "_forget_deleted", lambda _: None)


def each_reader_leaves_a_task(patch):
    async def look_for_partitions():
        while True:  # noqa: ASYNC110 - the mistake
            await asyncio.sleep(3_600)

    _after(patch, Fetcher, "__init__", lambda *_, **__: asyncio.create_task(look_for_partitions()))
