"""Whatever anybody sends to any listener, the shard keeps running and serves the others."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aegis_cluster.broker.api import listeners
from aegis_cluster.broker.network.transport import Listener
from aegis_cluster.ids import LogIndex, Member, NodeId, Term
from aegis_cluster.limits import REQUEST_PARTS_MAX
from aegis_cluster.raft.codec import message_to_fields
from aegis_cluster.raft.messages import AppendReply, AppendRequest, Heartbeat
from aegis_cluster.wire.codes import Code
from aegis_cluster.wire.protocol import Api, encode_request
from tests.broker.harness import Client, Cluster, batch, hello

if TYPE_CHECKING:
    from collections.abc import Sequence

    from hypothesis.strategies import SearchStrategy

    from aegis_cluster.wire.protocol import Reply, WireBuffer

SERVER_APIS = [api for api in Api if api is not Api.STEP_DOWN]

scalars = (
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=True)
    | st.text(max_size=5)
    | st.binary(max_size=5)
    | st.integers(0, 3)
)
values = st.recursive(
    scalars, lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.text(max_size=3), inner)
)
"""Anything that msgpack can carry."""


def near(shape: Any) -> SearchStrategy[Any]:
    """Values of this shape, with some leaves replaced by arbitrary values."""
    if isinstance(shape, list):
        whole = st.tuples(*(near(item) for item in shape)).map(list)
        cut = whole.flatmap(lambda items: st.integers(0, len(items)).map(lambda n: items[:n]))
        return st.one_of(whole, whole, cut, values)
    return st.one_of(st.just(shape), st.just(shape), values)


SHAPES: dict[Api, list[Any]] = {
    Api.HELLO: hello().to_fields(),
    Api.METADATA: [0, ["t", "u"]],
    Api.CREATE_TOPIC: ["t", 1, 1, ["topic", None, None, "delete", "none", 1_000], "token"],
    Api.ALTER_TOPIC: ["t", 2, {"retention_ms": 1}],
    Api.DELETE_TOPIC: ["t"],
    Api.CHANGE_TOPICS: [[[Api.ALTER_TOPIC.value, ["t", 2, {}]], [Api.DELETE_TOPIC.value, ["u"]]]],
    Api.NODE_CHANGE: ["node-1", "decommission", True, False, 0],
    Api.REBALANCE: [False, False, 1],
    Api.MOVES: [False],
    Api.REASSIGN: [[["t", 0, [1]]], True],
    Api.MOVES_LIMIT: [1],
    Api.ELECT: [[1]],
    Api.HELD: [[1], [1], [1]],
    Api.LATER_CANCEL: ["t", 0, 1],
    Api.LATER_LIST: ["t", 10, [0, 0]],
    Api.LATER_COUNT: [0],
    Api.LATER_SHIP: [1, 2, 1, 1],
    Api.LATER_FULL: [1, ["t", 1, 0, False]],
    Api.INIT_PRODUCER: [],
    Api.PRODUCE: [[[1, "t", 0]]],
    Api.FETCH: [0, [[1, 0, 1_000]]],
    Api.LIST_OFFSETS: [[1]],
    Api.STATUS: [],
    Api.CLUSTER_VIEW: [],
    Api.NODE_STATE: [1],
    Api.LEASE: ["acquire", "job", "holder", 0, 5_000],
    Api.REGISTER_NODE: [[1, "incarnation-1", "node-1", "127.0.0.1", 7100, 1, "boot"]],
    Api.NODE_ADD: [[1, "incarnation-9", "node-9", "127.0.0.1", 7900, 1, ""], False, True],
    Api.ADDRESSES: [0, "127.0.0.1", 7900],
    Api.PRODUCER_IDS: [],
    Api.COPY_LOG: [1, 1],
    Api.COPY_SNAPSHOT: [1, 0, 0, False],
    Api.DISK_STATE: [True, 100, True],
    Api.RELAY: [1, 0, Api.LATER_SHIP.value, [1, 2, 1, 1]],
    Api.IMPORT_BATCHES: [1, 0, None],
    Api.FENCE_PARTITIONS: [0, [1]],
    Api.COMPACTED: [1, "incarnation-1", 5],
    Api.DROP_KEYS: [1, 5, [b"key"]],
    Api.FINALIZE: ["a time with its zone"],
    Api.USER_SET: [["ann", [["SCRAM-SHA-256", bytes(16), 4_096, bytes(32), bytes(32)]]], False],
    Api.RULES_CHANGE: [[["User:ann", "allow", "read", "topic", "t", "literal", "*"]], []],
    Api.RULES_MODE: ["audit", False],
    Api.RULES_LIST: [0],
    Api.RULES_CHECK: [[["read", "topic", "t"]]],
    Api.GRANT_CHANGE: [[["ann", "allow", "read", [["topic", "t"]], "*"]], []],
    Api.GRANT_LIST: ["ann"],
    Api.KEY_LIST: ["ann"],
    Api.KEY_ISSUE: ["eve", "k" * 40],
    Api.STANDING: [True],
    Api.FOUND: [[]],
    Api.DISK_MARK: [1],
    Api.KEY_REVOKE: ["eve", ["key-of-eve"]],
    Api.USER_REMOVE: ["ann"],
    Api.USER_LIST: [["ann"]],
    Api.QUOTA_CHANGE: [[[["ann", None], "write", 1_000]]],
    Api.QUOTA_USAGE: [],
    Api.QUOTA_LIST: [0],
    Api.QUOTA_BOOK: [[["ann", None], "read", 1_000, ["ann", None]], 10],
    Api.AUDIT_RECORD: [[[["refused", "ann", "kafka"], 1, 0]]],
    Api.TOKEN_ADD: [["3f9c", "ann", bytes(32), 1, 0, ""]],
    Api.TOKEN_REMOVE: ["3f9c"],
    Api.TOKEN_LIST: ["3f9c"],
    Api.NOTE_SET: [["3f9c", "ann", b"x", 2], 1, False],
    Api.NOTE_READ: ["3f9c"],
    Api.FIX_PARTITIONER: ["t"],
    Api.INTERNAL_TOPIC: ["__groups"],
    Api.GROUP_BEAT: ["g", "m", "s", False, ["t"], 10_000, "here", 0, {"t": [0]}],
    Api.GROUP_LEAVE: ["g", "m", "s"],
    Api.GROUP_COMMIT: ["g", "m", "s", 1, 1, [["t", 0, 1, 1]]],
    Api.GROUP_OFFSETS: ["g", [["t", 0]]],
    Api.GROUP_DESCRIBE: ["g"],
    Api.GROUP_LIST: [0],
    Api.GROUP_DESCRIBE_MANY: [0, ["g"]],
    Api.GROUP_DELETE: ["g"],
    Api.MEMBERS_READ: ["k"],
    Api.GROUP_CONFIGS: ["k"],
    Api.GROUP_CONFIGURE: ["k", {"name": "value", "other": None}],
    Api.REPORT_SEND: [["projection", "t", "p"], ["running", "", "here"], ["KeyError", "x"]],
    Api.REPORT_LIST: [0, 0],
    Api.REPORT_FORGET: [["projection", "t", "retired"]],
    Api.MEMBERS_KEEP: ["k", "h", "", 0, [[1, True, b""], [["m", 1, 1_000, "here", False]], ["n"]]],
    Api.HOSTED_COMMIT: ["k", "", "", 0, 1, [["t", 0, 1, 1, 1, "note"]]],
    Api.DESCRIBE_PRODUCERS: [1],
    Api.DELETE_RECORDS: [1, 0],
    Api.SURVEY: [True, True],
    Api.RECOVER: [[[1, [1, "incarnation-1"], 2**21, 5, True]], [2**21, 1, [2], [[2, "other"]]]],
    Api.TRANSACTION_FATES: [0, 1, [[1, 0]]],
    Api.TRANSACTION_OWNER: [0, 1],
    Api.RESTORE_BATCHES: [1],
    Api.EVENT_APPEND: [[[1, [["s", -2, bytes(16), None]]]]],
    Api.EVENT_READ_MANY: [[[1, [[1, "s", None, 10, False, 1_000]], 1_000]]],
    Api.EVENT_READ_PREFIX: [1, "s", False, 0, 0, 1_000],
    Api.EVENT_LIST: [1, "s", "", 10],
    Api.EVENT_STAMPS: [[[1, 1]]],
    Api.EVENT_RESERVE: [[[1, 1, 10]]],
    Api.EVENT_READ: [1, "s", None, 10, False, 1_000],
    Api.BACKUP_PIN: ["token", True, False],
    Api.BACKUP_HOLD: ["token", 1, 1, 400],
    Api.BACKUP_CUT: ["token", 1],
    Api.BACKUP_STATE: ["token", 1, 1, 0],
    Api.BACKUP_NOTE: [1],
    Api.BACKUP_FRAMES: ["token", 1, 1, 1, 1],
    Api.FEED_FENCE: [1, 1, "writer"],
    Api.FEED_APPEND: [1, 1, "writer", 1, 1, None],
    Api.FEED_READ: [1],
    Api.LOG_SEAL: [1],
    Api.LOG_ERASE: [1, 1, 1],
    Api.LOG_READERS: [0, "t", 0, 1],
    Api.LOG_ERASED: [1, "incarnation-1", 1],
    Api.SUBSCRIPTION_OPEN: ["t", "s", "look", "token", None, [[1, 0]], False],
    Api.SUBSCRIPTION_POLL: ["t", "s", "token", "c", "here", 1, 1, [0], ""],
    Api.SUBSCRIPTION_REPORT: ["t", "s", "token", "c", 1, 0, 1, [[0, 1]], None],
    Api.SUBSCRIPTION_SETTLE: ["t", "s", "token", "c", [["ack", 1, 0, 1, 1, 0, ""]]],
    Api.SUBSCRIPTION_DEAD_LETTERS: ["t", "n", "k", "c", 1, 0, [[1, 0, 1]]],
    Api.SUBSCRIPTION_LEAVE: ["t", "s", "token", "c"],
    Api.SUBSCRIPTION_DESCRIBE: ["t", "s"],
    Api.SUBSCRIPTION_LIST: [0],
    Api.SUBSCRIPTION_HOLDS: [0, [["t", 1, 0]]],
    Api.SUBSCRIPTION_PARKED: ["t", "s", 0, 0, 10],
    Api.SUBSCRIPTION_REPLAY: ["t", "s", [[1, 0]]],
    Api.SUBSCRIPTION_REPLAY_LETTERS: ["t", "s", "x", 1, 1, 0, [[0, 0, [1, 0], 1, None]], 1, 0],
    Api.SUBSCRIPTION_DISMISS: ["t", "s", [[1, 0]]],
    Api.SUBSCRIPTION_DISMISS_LETTERS: ["t", "s", "x", 0, 1, 0, [[0, 0, [1, 0], 1, None]]],
    Api.SUBSCRIPTION_PURGE: ["t", "s", [[1, 0]], [[1, 0]]],
    Api.TASK_LIST: ["t", "", 1, "failed", 1, 10, 10],
    Api.TASK_OUTCOMES: ["t", "expired", 1, 10, 10],
    Api.TASK_REMOVED: ["t", [0, -1], 10],
    Api.TASK_CANCEL: ["t", "", 1, ["#n"]],
    Api.TASK_RESOLVE: ["t", "", 1, [1, 0], 1, False, False, None, b"", 2],
    Api.TASK_LOG_START: [1],
    Api.TASK_PASS: ["t", "s", 1, 1, True],
    Api.TASK_FILE: [1, 1, "t"],
    Api.TASK_FIND: [1, 1, ["1.0"], 0],
    Api.TASK_USE: ["t", "", 1],
    Api.TASK_BIND: ["t", "", 1, "s", False],
    Api.TASK_ENQUEUE: ["t", "", 1, [["n", "u", False, 1, 1]]],
    Api.TASK_DESCRIBE: ["t", "", 1, ["1.0", "#n"]],
    Api.TASK_END: ["t", "", 1, "#n", "cancelled"],
    Api.TASK_WATCH: ["t", "", 1, "w", 1, [["1.0", 0]], ["#n"]],
    Api.TASK_VALUES: ["t", "", 1, [["count", "$v", 1, "m"]]],
    Api.TASK_OPEN: ["t", "s", "token", [[["#n", 1, 0, 1], True]]],
    Api.TASK_RECORD: ["t", "s", "token"],
    Api.TASK_SIGNAL: ["t", "", 1, "#n", "#n", "go", "first"],
    Api.TASK_HISTORY: ["t", "", 1, "#n", [1, 0]],
    Api.TASK_RESTORE: ["t", "", 1, "#n", "#n", 0],
    Api.TASK_NOTES: ["t", "", 1],
    Api.TASK_PROGRESS: ["t", "s", "token", 1, 0, 1],
    Api.SUBSCRIPTION_DELETE: ["t", "s"],
    Api.SUBSCRIPTION_RESET: ["t", "n", "k", [[1, 0]]],
    Api.TRANSACTION_INIT: ["x", 10_000, "here", "token", [1, 0]],
    Api.TRANSACTION_JOIN: ["x", 1, 0, [["t", 0]], 0],
    Api.TRANSACTION_END: ["x", 1, 0, True],
    Api.TRANSACTION_DESCRIBE: ["x"],
    Api.TRANSACTION_LIST: [0, "", 10],
    Api.TRANSACTION_ABORT: ["x", 1, 0],
    Api.TRANSACTION_RELEASE: ["x", 1, 0],
    Api.WRITE_MARKERS: [[[1, 1, 1, True, 1]]],
    Api.VERIFY_TRANSACTION: ["x", 1, 0, 1],
    Api.RAFT: [[[1, -1, [1, 1, 0]], [1, 0, [2, 1, 0, 0, 0, [[1, 1, 0, 10]]]]]],
}


@pytest.fixture(scope="module")
def cluster() -> Cluster:
    """A cluster of one node, which leads whatever others send."""
    found = Cluster(1)
    found.registered()
    found.topic(replicas=1)
    assert Client(found, found.elect()).ask(Api.INTERNAL_TOPIC, ["__groups"]).code == 0
    assert Client(found, found.elect()).ask(Api.INTERNAL_TOPIC, ["__transactions"]).code == 0
    assert Client(found, found.elect()).ask(Api.INTERNAL_TOPIC, ["__subscriptions"]).code == 0
    return found


def assert_serves(cluster: Cluster) -> None:
    """Checks that the shard answers an honest client and counts no bytes of finished requests."""
    cluster.tick(2)
    host = cluster.elect()
    info = host.alive.table.topics.get("t") or cluster.topic(replicas=1)
    client = Client(cluster, cluster.elect(info.partitions[0].log_id))
    client.stored(info.partitions[0].log_id, batch(b"honest"))
    assert client.ask(Api.STATUS).code == 0
    assert client.ask(Api.METADATA, [0, None]).code == 0
    clients = host.alive.clients
    assert (clients.in_flight_bytes, clients.reading_bytes, clients.waiting_bytes) == (0, 0, 0)


def receive(cluster: Cluster, listener: Listener, origin: bytes, message: list[bytes]) -> None:
    shard = cluster.host(1).alive
    if listener is Listener.PEERS:
        shard.peer_api.handle(origin, message)
    else:
        shard.client_api.handle(listener, origin, message)


@settings(max_examples=60, deadline=None)
@given(
    listener=st.sampled_from(list(Listener)),
    message=st.lists(st.binary(max_size=80), max_size=4),
)
def test_arbitrary_bytes_do_not_stop_the_shard(
    cluster: Cluster, listener: Listener, message: list[bytes]
) -> None:
    receive(cluster, listener, b"stranger", message)
    assert_serves(cluster)


@pytest.mark.slow
@pytest.mark.timeout(300)  # heavy computation; a busy machine needs longer
@settings(max_examples=100, deadline=None)  # `./tools/fuzz --live` goes on for longer
@given(data=st.data(), listener=st.sampled_from(list(Listener)), api=st.sampled_from(SERVER_APIS))
def test_arbitrary_fields_after_a_valid_greeting_do_not_stop_the_shard(
    cluster: Cluster, data: st.DataObject, listener: Listener, api: Api
) -> None:
    peers = listener is Listener.PEERS
    greeting = hello(role="peer", node=9, incarnation="nine") if peers else hello()
    greet = encode_request(Api.HELLO, greeting.to_fields(), correlation=1, ms_left=100)
    receive(cluster, listener, b"guest", [bytes(part) for part in greet])
    fields = data.draw(near(SHAPES[api]), label="fields")
    if not isinstance(fields, list):
        fields = [fields]
    parts = data.draw(st.lists(st.binary(max_size=90) | st.just(batch(b"x")), max_size=3))
    message = encode_request(api, fields, parts, correlation=2, ms_left=100)
    receive(cluster, listener, b"guest", [bytes(part) for part in message])
    assert_serves(cluster)


def test_a_refused_restore_gives_its_bytes_back(cluster: Cluster) -> None:
    client = Client(cluster, cluster.elect())
    assert client.ask(Api.RESTORE_BATCHES, [1], [batch(b"x")]).code != 0
    assert_serves(cluster)


def test_a_message_of_too_many_or_too_large_parts_does_not_stop_the_shard(cluster: Cluster) -> None:
    for listener in Listener:
        receive(cluster, listener, b"stranger", [b"\x90"] * (REQUEST_PARTS_MAX + 2))
        receive(cluster, listener, b"stranger", [b"\xc6" + b"\xff" * (1 << 20) + b"x"])
    assert_serves(cluster)


def test_raft_messages_before_a_greeting_change_nothing(cluster: Cluster) -> None:
    term = cluster.host(1).partition(0).replica.term
    later = Term(term + 7)
    nothing = LogIndex(0)
    for message in (
        Heartbeat(later, nothing, 0, quiet=False),
        AppendRequest(later, nothing, Term(0), nothing, nothing, nothing),
    ):
        raft = [[0, -1, message_to_fields(message)]]
        request = encode_request(Api.RAFT, [raft], correlation=0, ms_left=100)
        receive(cluster, Listener.PEERS, b"ungreeted", [bytes(part) for part in request])
    assert cluster.host(1).partition(0).replica.term == term
    assert_serves(cluster)


# ---- peers


class Peer(Client):
    """A connection to the peers listener."""

    def __init__(self, cluster: Cluster, node: int = 1) -> None:
        super().__init__(cluster, cluster.host(node), Listener.PEERS, greet=False)

    def raw(self, message: Sequence[WireBuffer]) -> None:
        self.host.alive.peer_api.handle(self.origin, message)

    def greet(self, **who: Any) -> Reply:
        return self.ask(Api.HELLO, hello(**{"role": "peer", **who}).to_fields())


def test_a_peer_of_another_cluster_or_protocol_is_refused(cluster: Cluster) -> None:
    assert Peer(cluster).greet(cluster_id="another", node=2).code == Code.WRONG_CLUSTER
    assert Peer(cluster).greet(cluster_id="", node=2).code == Code.WRONG_CLUSTER
    assert Peer(cluster).greet(version=9, node=2).code == Code.UNSUPPORTED_VERSION


def test_a_peer_is_refused_before_its_greeting(cluster: Cluster) -> None:
    assert Peer(cluster).ask(Api.PRODUCER_IDS).code == Code.NOT_READY


def test_a_client_on_the_peers_listener_gets_no_answer(cluster: Cluster) -> None:
    peer = Peer(cluster)
    number = peer.send(Api.HELLO, hello().to_fields())
    cluster.tick(2)
    assert peer.reply(number) is None
    assert peer.ask(Api.PRODUCER_IDS).code == Code.NOT_READY


def test_a_second_connection_in_a_shards_name_does_not_disturb_the_first(cluster: Cluster) -> None:
    """A restarted process opens a new connection, and its old one sends nothing more."""
    first, second = Peer(cluster), Peer(cluster)
    assert first.greet(node=2, incarnation="two").code == 0
    assert second.greet(node=2, incarnation="stranger").code == 0
    assert first.ask(Api.PRODUCER_IDS).code == 0
    assert second.ask(Api.PRODUCER_IDS).code == 0


def test_a_flood_of_greetings_does_not_disconnect_an_active_peer(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listeners, "PEERS_MAX", 4)
    peer = Peer(cluster)
    peer.greet(node=2, incarnation="two")
    for node in range(3, 13):
        assert Peer(cluster).greet(node=node, incarnation="nobody").code == 0
        assert peer.ask(Api.PRODUCER_IDS).code == 0
    assert len(cluster.host(1).alive.peer_api._peers) <= 4


def test_a_peer_that_breaks_the_protocol_must_greet_again(cluster: Cluster) -> None:
    peer = Peer(cluster)
    peer.greet(node=2, incarnation="two")
    before = cluster.host(1).alive.violations.count
    peer.raw([b"junk"])
    assert cluster.host(1).alive.violations.count == before + 1
    assert peer.ask(Api.PRODUCER_IDS).code == Code.NOT_READY


def test_acknowledgements_of_a_wiped_node_do_not_count() -> None:
    """A wiped node has a new incarnation, so it cannot confirm what the old one held."""
    cluster = Cluster()
    (placed,) = cluster.topic().partitions
    leader = cluster.elect(placed.log_id)
    cluster.isolate(leader.key.node)
    client = Client(cluster, leader)
    number = client.produce(placed.log_id, batch(b"a"))
    cluster.settle()
    replica = leader.partition(placed.log_id).replica
    peer = Peer(cluster, leader.key.node)
    wiped = next(n for n in (1, 2, 3) if n != leader.key.node)
    peer.greet(node=wiped, incarnation="wiped")
    reply = AppendReply(replica.term, replica.log.last_index, LogIndex(0))
    peer.send(Api.RAFT, [[[placed.log_id, -1, message_to_fields(reply)]]])
    cluster.settle()
    assert client.reply(number) is None
    peer.greet(node=wiped, incarnation=cluster.member(NodeId(wiped)).incarnation)
    peer.send(Api.RAFT, [[[placed.log_id, -1, message_to_fields(reply)]]])
    cluster.settle()
    assert isinstance(client.outcome(number), tuple), (
        "the same reply counts from the right incarnation"
    )


@pytest.mark.parametrize("kind", ["metadata", "topic"])
def test_a_second_leader_in_the_same_term_is_not_followed(kind: str) -> None:
    """Two leaders in one term must not stop the shard."""
    cluster = Cluster()
    cluster.registered()
    number = 0 if kind == "metadata" else cluster.topic().partitions[0].log_id
    leader = cluster.elect(number)
    term = leader.partition(number).replica.term
    for host in cluster.hosts.values():
        peer = Peer(cluster, host.key.node)
        peer.greet(node=3, incarnation="stranger")
        for message in (
            Heartbeat(term, LogIndex(1_000), 0, quiet=False),
            AppendRequest(term, LogIndex(1), Term(1), LogIndex(1), LogIndex(1), LogIndex(0)),
        ):
            before = host.alive.violations.count
            peer.send(Api.RAFT, [[[number, -1, message_to_fields(message)]]])
            assert host.alive.violations.count == before + 1
            peer.greet(node=3, incarnation="stranger")
        replica = host.partition(number).replica
        assert replica.leader == leader.alive.context.me
        assert not replica.damaged
    cluster.tick(10)
    assert cluster.elect(number) is leader
    assert leader.partition(number).replica.term == term


def test_a_member_is_followed_after_a_stranger_in_the_same_term() -> None:
    cluster = Cluster()
    follower = cluster.host(2)
    peer = Peer(cluster, 2)
    peer.greet(node=3, incarnation="stranger")
    term = Term(follower.partition(0).replica.term + 1)
    beat = Heartbeat(term, LogIndex(0), 0, quiet=False)
    peer.send(Api.RAFT, [[[0, -1, message_to_fields(beat)]]])
    replica = follower.partition(0).replica
    assert replica.leader == Member(NodeId(3), "stranger")
    honest = cluster.member(NodeId(1))
    replica.receive(honest, beat)
    assert replica.leader == honest
