"""Sends every field of every client request at extreme values, in valid sessions.

`test_invalid_input` sends random fields, most of which are refused early. Here all other fields are
valid, so a value gets as far as it can: into a log, and out of it when the shard restarts.
"""

from __future__ import annotations

from copy import deepcopy
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.broker.events.rows import StreamSettings
from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.errors import PeerViolation
from aegis_cluster.ids import DELAYED_TOPIC, INTERNAL_TOPICS
from aegis_cluster.wire.batch import batch_header
from aegis_cluster.wire.codes import error_from_reply
from aegis_cluster.wire.descriptions import TopicSettings
from aegis_cluster.wire.event_frames import (
    ANY,
    BEFORE,
    MAX_COUNT,
    SETTINGS_PREFIX,
    StreamEvents,
    encode_annotation,
)
from aegis_cluster.wire.protocol import Api
from tests.broker.harness import WALL_MS, Client, Cluster, batch

if TYPE_CHECKING:
    from collections.abc import Iterator

VALUES: tuple[Any, ...] = (
    *(0, 1, -1, 2**15, 2**31, 2**32, 2**53, 2**63 - 1, 2**64 - 1, -(2**63), 1.5, float("nan")),
    *("", "x" * 249, "\N{SNOWMAN}" * 255, "x" * 60_000, "\0", "..", "a/b", "$$", "__groups", "["),
    *(b"", b"x" * 16, b"x" * 48_000, None, True, {}, [], [None], {"t": None}),
)
RULES = [1_000, 3, "", "round_robin", False]


class PopulatedNode:
    """One node with topics and sessions of every kind, and requests that it accepts."""

    def __init__(self) -> None:
        self.cluster = Cluster(1)
        kinds = {"t": "topic", "e": "eventstore", "f": "cdc"}
        self.logs = {
            name: self.cluster.topic(name, replicas=1, settings=TopicSettings(kind=kind))
            .partitions[0]
            .log_id
            for name, kind in kinds.items()
        }
        client = Client(self.cluster, self.cluster.elect())
        for topic in INTERNAL_TOPICS:
            if topic == DELAYED_TOPIC:
                continue  # it exists only after `finalize`
            assert client.ask(Api.INTERNAL_TOPIC, [topic]).code == 0
            for placed in client.host.alive.table.topics[topic].partitions:
                self.cluster.elect(placed.log_id)
        log = self.logs["t"]
        client.stored(log, batch(b"a", b"b", b"c"))
        client.ask(Api.SUBSCRIPTION_OPEN, ["t", "s", "have", "token", RULES, [[log, 0]], True])
        self.member = client.ask(Api.GROUP_BEAT, ["g", "m", "s", False, ["t"], 9_000, "", 0, {}])
        begin = ["x", 9_000, "here", "first", None]
        while (begun := client.ask(Api.TRANSACTION_INIT, begin)).code:
            self.cluster.tick()  # until a producer id is at hand
        self.producer = begun.fields
        self._number = 0

    def requests(self) -> list[tuple[Api, list[Any], list[bytes]]]:
        """Return requests that differ from all earlier ones, so that none counts as a repeat."""
        self._number += 1
        new, data = self._number, batch(b"x")
        log, events, feed = self.logs.values()
        event_id = new.to_bytes(16, "big")
        epoch, version = self.member.fields[:2]
        marks = {"before": 1, "max_count": 5, "max_age_ms": 10**9, "deleted": False}
        settings = ["topic", None, None, "delete", "none", 1_000, 1_000]
        mine, who = ["t", "s", "token", "c"], self.producer
        return [
            (Api.METADATA, [0, ["t"], True], []),
            (Api.CREATE_TOPIC, [f"t{new}", 1, 1, settings, "token"], []),
            (Api.ALTER_TOPIC, ["t", 1, {"retention_ms": 10**9, "cleanup": "delete"}, 1], []),
            (Api.DELETE_TOPIC, [f"t{new - 1}"], []),
            (Api.PRODUCE, [[[log, "t", 0]], 2, None], [data]),
            (Api.FETCH, [0, [[log, 0, 1_000]], 1], []),
            (Api.LIST_OFFSETS, [[log], WALL_MS], []),
            (Api.INTERNAL_TOPIC, ["__groups"], []),
            (Api.GROUP_BEAT, ["g", "m", "s", False, ["t"], 9_000, "", version, {"t": [0]}], []),
            (Api.GROUP_COMMIT, ["g", "m", "s", epoch, new, [["t", 0, log, 1]]], []),
            (Api.GROUP_COMMIT, ["h", "", "", 0, 1, [["t", 0, log, 1]], *who], []),
            (Api.GROUP_OFFSETS, ["g", [["t", 0]], True], []),
            (Api.EVENT_APPEND, [[[events, [["s", -2, event_id, None]]]]], [data]),
            (Api.EVENT_APPEND, [[[events, [["$$s", -2, event_id, marks]]]]], [data]),
            (Api.EVENT_READ_MANY, [[[events, [[0, "s", 0, 10, True, 1_000]], 1_000]]], []),
            (Api.EVENT_READ_PREFIX, [events, "s", False, 0, 0, 1_000, [1]], []),
            (Api.EVENT_LIST, [events, "s", "", 10], []),
            (Api.EVENT_STAMPS, [[[events, 1]]], []),
            (Api.EVENT_RESERVE, [[[events, 1, 10]]], []),
            (Api.EVENT_READ, [events, "s", 0, 10, True, 1_000], []),
            (Api.FEED_FENCE, [feed, new, "w"], []),
            (Api.FEED_APPEND, [feed, new, "w", new, 1, b"mark"], [data]),
            (Api.SUBSCRIPTION_OPEN, ["t", f"s{new}", "have", "", RULES, [[log, 0]], True], []),
            (Api.SUBSCRIPTION_POLL, [*mine, "here", new, 2, [0], ""], []),
            (Api.SUBSCRIPTION_REPORT, [*mine, log, 0, 3, [[0, 3]], None], []),
            (Api.SUBSCRIPTION_SETTLE, [*mine, new, [["park", log, 0, 1, 1, 0, "why"]]], []),
            (Api.SUBSCRIPTION_DEAD_LETTERS, [*mine, *who, [[log, 1, 1]]], []),
            (Api.SUBSCRIPTION_PARKED, ["t", "s", 0, 0, 10], []),
            (Api.SUBSCRIPTION_REPLAY, ["t", "s", [[log, 0]]], []),
            (Api.TRANSACTION_INIT, [f"x{new}", 9_000, "here", "token", None], []),
            (Api.TRANSACTION_JOIN, ["x", *who, [["t", 0]], 0], []),
            (Api.TRANSACTION_LIST, [0, "", 10], []),
        ]


def places(value: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[Any, ...]]:
    """Yields the path to every value in nested fields."""
    if path:
        yield path
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from places(item, (*path, key))


def with_value(fields: list[Any], path: tuple[Any, ...], value: Any) -> list[Any]:
    changed = at = deepcopy(fields)
    for key in path[:-1]:
        at = at[key]
    at[path[-1]] = value
    return changed


@pytest.mark.slow
@pytest.mark.timeout(300)  # heavy computation; a busy machine needs longer
def test_no_value_of_any_field_stops_the_shard() -> None:
    world = PopulatedNode()
    cluster, host = world.cluster, world.cluster.host(1)
    for slot, (api, shape, _) in enumerate(world.requests()):
        for path in list(places(shape)):
            for value in VALUES:
                _, fields, parts = world.requests()[slot]
                client = Client(cluster, host)
                client.send(api, with_value(fields, path, value), parts, ms_left=100)
                cluster.settle()
        cluster.tick(3)
        cluster.kill(host)
        host.start()
        cluster.elect()
        assert not host.alive.damaged, f"{api.name} left a command that cannot be applied"
    Client(cluster, cluster.elect(world.logs["t"])).stored(world.logs["t"], batch(b"honest"))


def test_a_setting_without_its_number_is_refused_but_accepted_in_an_old_log() -> None:
    """Release 0.1.0 wrote `before` to the log unchecked, and stopped when it applied it."""
    cluster = Cluster(1)
    log = cluster.topic("e", replicas=1, settings=TopicSettings(kind="eventstore")).partitions[0]
    client = Client(cluster, cluster.elect(log.log_id))
    said = StreamEvents(SETTINGS_PREFIX + "s", 0, bytes(16), {BEFORE: None, MAX_COUNT: 7})
    row = [said.stream, ANY, said.ids, said.marks]
    refusal = client.refusal(Api.EVENT_APPEND, [[[log.log_id, [row]]]], [batch(b"x")])
    assert isinstance(refusal, PeerViolation)
    data = batch(b"x")
    partition = client.host.partition(log.log_id)
    partition.append(data, batch_header(data), encode_annotation([said]))
    cluster.tick(2)
    assert partition.state.of(EventStateMachine).settings("s") == StreamSettings(max_count=7)


def test_a_malformed_metadata_request_does_not_wait_for_newer_metadata() -> None:
    """Otherwise it would stop the shard when the newer metadata arrives."""
    cluster = Cluster(1)
    cluster.registered()
    client = Client(cluster, cluster.host(1))
    newer = client.host.alive.table.index + 1
    number = client.send(Api.METADATA, [newer, [-4]])
    cluster.topic(replicas=1)
    reply = client.reply(number)
    assert reply is not None
    assert isinstance(error_from_reply(reply.code, reply.fields), PeerViolation)
