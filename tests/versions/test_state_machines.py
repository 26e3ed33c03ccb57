"""The previous release and this one build the same state from a log, so that replicas agree.

This release writes the logs, with every kind of request that clients of the other can send. The
effect of a command must not change without a new version, and these tests detect such a change.
"""

from __future__ import annotations

import asyncio
import importlib
from functools import partial

import pytest

from aegis_cluster import versions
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
INTERNAL_TOPICS = {"__cluster", "__groups", "__subscriptions", "__transactions"}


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


def state_after(program, topic, frames):
    """Apply the frames with the code of one release; return the state as in a snapshot."""
    frame, layout = program("wire.frame"), program("wire.layout")
    state = program("broker.shard").state_of(TopicPartition(topic, 0))
    for position, header in frame.iter_frames(frames):
        data = frames[position : position + header.size]
        payload = frame.frame_payload(data, header)
        if header.kind is frame.FrameKind.POSITION:
            state.apply_annotation(header, None, payload)
        elif header.kind is frame.FrameKind.DATA:
            batch = layout.batch_header(payload)
            state.apply(header, batch, payload, frame.frame_annotation(data, header))
    return list(state.slices())


def test_both_releases_build_the_same_state_from_every_log(old, logs) -> None:
    topics = {topic for topic, _ in logs}
    assert topics >= INTERNAL_TOPICS, "an internal topic has no log"
    for topic, frames in logs:
        theirs = state_after(partial(load, old.version), topic, frames)
        assert theirs == state_after(today, topic, frames), topic


def test_a_release_refuses_the_command_that_finalizes_at_this_one_with_a_reason(old) -> None:
    value = CODEC.encode(Finalize(versions.NEWEST))
    reason = rf"reads up to {versions.release_of(old.version)}\. Run a newer aegis-cluster"
    with pytest.raises(CorruptRecord, match=reason):
        load(old.version, "cluster.metadata").CODEC.decode(value)
