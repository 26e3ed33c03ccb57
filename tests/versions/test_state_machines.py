"""Each release and this one build the same state from a log, so that replicas always agree.

This release writes the logs, with every kind of request that clients of the other can send. The
effect of a command must not change without a new version, and these tests detect such a change.
"""

from __future__ import annotations

import asyncio
import importlib
from functools import partial

import pytest

from aegis_cluster import versions
from aegis_cluster.broker.events.committed import STAMP_ROW
from aegis_cluster.cluster.metadata import CODEC, Finalize
from aegis_cluster.errors import CorruptRecord
from aegis_cluster.ids import TopicPartition
from aegis_cluster.node.directory.identity import write_identity
from aegis_cluster.node.in_process import new_identity
from aegis_cluster.storage.files.disk import RealDisk
from aegis_cluster.storage.node_dir import prepare_node_dir
from aegis_cluster.storage.store import ShardStore
from chaos.rolling.release_loader import load
from tests.released import program

pytestmark = pytest.mark.simulation
READ_BYTES = 1 << 26
FIRST_STATE_MACHINES = {
    "__cluster": ("broker.metadata_stm", "MetadataFold"),
    "__groups": ("broker.groups.group_stm", "GroupFold"),
    "__subscriptions": ("broker.subscriptions.subscription_stm", "SubscriptionFold"),
    "__transactions": ("broker.transactions.transaction_stm", "TransactionFold"),
}


def today(module):
    return importlib.import_module(f"aegis_cluster.{module}")


@pytest.fixture(scope="module")
def logs(old, tmp_path_factory):
    """Return the topic and frames of every log of an engine with data of every kind."""
    folder = tmp_path_factory.mktemp("every-kind")
    directory = str(folder / "engine")
    release = versions.release_of(old.version)
    write_identity(RealDisk(), directory, new_identity()._replace(release=release))
    asyncio.run(program.store(folder))
    prepare_node_dir(RealDisk(), directory, 1)
    store = ShardStore(RealDisk(), directory, 0, clock_ms=lambda: 0)
    found = [
        (
            recovered.entry.topic,
            recovered.log.read(
                recovered.log.first_index, recovered.log.last_index, READ_BYTES
            ).data,
        )
        for recovered in store.recover()
        if recovered.log.last_index
    ]
    store.close()
    return found


def by_the_first_release(program, topic):
    """Return an empty partition state of release 0.1, and its function for feed positions."""
    module, name = FIRST_STATE_MACHINES.get(topic, (None, None))
    state_machine = module and getattr(program(module), name)()
    state = program("broker.folds").PartitionState(state_machine)
    return state, lambda header, payload: state.feed.apply(payload, header.index)


def by_a_later_release(program, topic):
    state = program("broker.shard").state_of(TopicPartition(topic, 0))
    return state, lambda header, payload: state.apply_annotation(header, None, payload)


def state_after(program, make, topic, frames):
    """Apply the frames with the code of one release; return the state as in a snapshot."""
    frame, layout = program("wire.frame"), program("wire.layout")
    state, move = make(program, topic)
    for position, header in frame.iter_frames(frames):
        data = frames[position : position + header.size]
        payload = frame.frame_payload(data, header)
        if header.kind is frame.FrameKind.POSITION:
            move(header, payload)
        elif header.kind is frame.FrameKind.DATA:
            batch = layout.batch_header(payload)
            state.apply(header, batch, payload, frame.frame_annotation(data, header))
    return list(state.slices())


def test_both_releases_build_the_same_state_from_every_log(old, logs) -> None:
    topics = {topic for topic, _ in logs}
    assert FIRST_STATE_MACHINES.keys() <= topics, "an internal topic has no log"
    make = by_the_first_release if old.version == versions.FIRST_PROGRAM else by_a_later_release
    for topic, frames in logs:
        theirs = state_after(partial(load, old.version), make, topic, frames)
        ours = state_after(today, by_a_later_release, topic, frames)
        knows_stamps = versions.release_of(old.version) >= versions.EVENT_STAMPS.since
        known = [chunk for chunk in ours if knows_stamps or STAMP_ROW.encode() not in chunk]
        assert theirs == known, topic
        if known != ours:  # it has to load the slice that it does not write
            loader = make(partial(load, old.version), topic)[0].loader()
            for chunk in ours:
                loader.add(chunk)
            loader.finish()


def test_a_release_refuses_the_command_that_finalizes_at_this_one_with_a_reason(old) -> None:
    value = CODEC.encode(Finalize(versions.NEWEST))
    reason = rf"reads up to {versions.release_of(old.version)}\. Run a newer aegis-cluster"
    theirs = load(old.version, "cluster.metadata")
    decode = theirs.decode_command if versions.release_of(old.version) < 3 else theirs.CODEC.decode
    with pytest.raises(CorruptRecord, match=reason):
        decode(value)
