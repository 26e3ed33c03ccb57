"""Simulated restores, and planted mistakes that only they find."""

from __future__ import annotations

import functools
import random

import pytest

from aegis_cluster.backup.create import create_backup
from aegis_cluster.backup.reader import Backup
from aegis_cluster.backup.restore import endings, replicas, staging, topic
from aegis_cluster.backup.restore.logs import SavedCluster
from aegis_cluster.backup.restore.replay import Replay
from aegis_cluster.broker.groups.table import GroupStateMachine
from aegis_cluster.broker.subscriptions.table import SubscriptionStateMachine
from aegis_cluster.ids import Term
from aegis_cluster.node.directory.identity import RESTORE_NAME
from aegis_cluster.raft.codec import membership_to_fields
from aegis_cluster.testing import simulated
from aegis_cluster.testing.simulator.machine import new_disk
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive
from aegis_cluster.wire.frame import FrameKind
from aegis_cluster.wire.protocol import encode_fields
from chaos.restore import run
from chaos.restore.shop import Broken, require
from tests.planted import assert_found, fails, find

taken = functools.cache(run.back_up)


@pytest.mark.sampled
@pytest.mark.simulation
@pytest.mark.parametrize("seed", range(2))
def test_the_shop_goes_on_in_a_restored_cluster(seed):
    run.restore_and_go_on(seed, taken(seed))


def kill_at_every_step():
    archive = MemoryArchive()
    with simulated(nodes=1) as world:
        run.ask(world, lambda engine: engine.create_topic("orders"))
        run.ask(world, lambda engine: create_backup(engine.cluster, archive, timeout_s=10))
    saved, rng, whole = SavedCluster(Backup(archive)), random.Random(0), new_disk()
    for step in reversed(range(run.restore(saved, whole, 1))):
        disk = new_disk()
        if not any(run.restore_until(saved, disk, 1, at, rng) for at in (step, rng.randrange(40))):
            run.restore(saved, disk, 1)
        disk.crash(rng)
        others = sizes(disk).items() ^ sizes(whole).items()
        require(not others, f"other files after step {step}: {others}")


@pytest.mark.simulation
def test_a_restore_may_be_killed_at_every_step():
    kill_at_every_step()


def sizes(disk):
    """The index of a segment that still grows is never synced: it is rebuilt."""
    paths = [path for path in disk.files() if not path.endswith(".index")]
    return {path: disk.open(path).size() for path in paths if RESTORE_NAME not in path}


def the_backups_age_counts(patch):
    def begin_term(log, members):
        log.end = log.end._replace(term=Term(log.end.term + 1))
        log.add(FrameKind.MEMBERSHIP, encode_fields(membership_to_fields(members)))

    patch.setattr(Replay, "begin_term", begin_term)


def open_transactions_stay_open(patch):
    patch.setattr(endings, "_open_transactions", lambda _: ())


def decided_transactions_are_aborted(patch):
    patch.setattr(endings.TransactionStateMachine, "commits", lambda _: ())


def old_members_keep_their_partitions(patch):
    patch.setattr(GroupStateMachine, "restored", lambda *_: None)


def old_consumers_keep_their_messages(patch):
    patch.setattr(SubscriptionStateMachine, "restored", lambda *_: None)


def restored_segments_are_not_synced(patch):
    patch.setattr(replicas, "sync_log", lambda _, log: log.take_everything())


def node_files_appear_first(patch):
    patch.setattr(staging, "_START_MARKERS", ("data",))


def moved_files_are_forgotten(patch):
    patch.setattr(staging, "_moved", lambda *_: [])


def aborted_records_come_into_a_restored_topic(patch):
    right = topic.CommittedPart.has
    patch.setattr(
        topic.CommittedPart, "has", lambda kept, batch: right(kept._replace(aborted={}), batch)
    )


@pytest.mark.sampled_mistakes
@pytest.mark.mistakes
@pytest.mark.parametrize(
    "mistake",
    [
        the_backups_age_counts,
        open_transactions_stay_open,
        decided_transactions_are_aborted,
        old_members_keep_their_partitions,
        old_consumers_keep_their_messages,
        aborted_records_come_into_a_restored_topic,
    ],
)
def test_a_planted_mistake_is_found(mistake):
    def is_found(seed):
        try:
            run.restore_and_go_on(seed, taken(seed))
        except Broken:
            return True
        return False

    find(mistake, is_found)


@pytest.mark.sampled_mistakes
@pytest.mark.mistakes
@pytest.mark.parametrize(
    "mistake",
    [restored_segments_are_not_synced, node_files_appear_first, moved_files_are_forgotten],
)
def test_a_planted_mistake_is_found_by_the_kills(mistake):
    assert_found(mistake, fails(kill_at_every_step, Broken))
