"""Transactions keep their promises when coordinators and leaders die."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.broker.groups import decisions as group_coordinator
from aegis_cluster.broker.network.transport import Listener
from aegis_cluster.broker.replica.partition import Partition
from aegis_cluster.broker.replica.producers import ProducerTable
from aegis_cluster.broker.transactions.coordinator import TransactionCoordinator
from aegis_cluster.broker.transactions.markers import MarkerToSend
from aegis_cluster.errors import (
    AegisError,
    InvalidBatch,
    MemberFenced,
    NoOpenTransaction,
    NotLeader,
    ProducerFenced,
    TransactionAborted,
)
from aegis_cluster.ids import ProducerId
from aegis_cluster.wire.batch import batch_header, decode_batch, encode_batch
from aegis_cluster.wire.codes import error_from_reply
from aegis_cluster.wire.frame import FrameKind, frame_payload, iter_frames
from aegis_cluster.wire.layout import TRANSACTIONAL_BIT
from aegis_cluster.wire.markers import Marker
from aegis_cluster.wire.messages.transactions import Phase
from aegis_cluster.wire.partitioner import partition_for
from aegis_cluster.wire.protocol import Acks, Api, Isolation
from tests.broker.harness import WALL_MS, Client, Cluster, Host
from tests.planted import assert_found, fails

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from aegis_cluster.ids import LogId, LogIndex

TIMEOUT_MS = 4_000
TICK_MS = 50
NAME = "x"


class Producer:
    """A transactional producer that finds coordinators and leaders by itself."""

    def __init__(self, cluster: Cluster, *topics: int) -> None:
        self.cluster = cluster
        self.identity = (0, -1)
        self.name: str | None = NAME
        self.sequences: dict[int, int] = {}

    # ---- finding the nodes

    @property
    def log(self) -> LogId:
        return place(self.cluster, "__transactions", NAME)

    @property
    def coordinator(self) -> Host:
        return self.cluster.elect(self.log)

    def ask(self, api: Api, *fields: Any, host: Host | None = None) -> list[Any] | AegisError:
        """Repeats a request until its answer is not a retriable error."""
        for _ in range(100):
            client = Client(self.cluster, host or self.coordinator, Listener.CONTROL)
            reply = client.ask(api, [NAME, *fields])
            if reply.code == 0:
                return reply.fields
            error = error_from_reply(reply.code, reply.fields)
            if not error.retriable:
                return error
            self.cluster.tick()
        raise AssertionError(f"no answer: {error}")

    # ---- requests

    def begin(self, token: str = "first") -> None:
        answer = self.ask(Api.TRANSACTION_INIT, TIMEOUT_MS, "here", token, None)
        assert isinstance(answer, list)
        self.identity = (answer[0], answer[1])

    def join(self, *places: list[Any]) -> AegisError | None:
        answer = self.ask(Api.TRANSACTION_JOIN, *self.identity, list(places), 0)
        return answer if isinstance(answer, AegisError) else None

    def batch(self, log_id: int, value: bytes) -> bytes:
        sequence = self.sequences.get(log_id, 0)
        self.sequences[log_id] = sequence + 1
        number, epoch = self.identity
        return encode_batch(
            [(WALL_MS, None, value, [])],
            producer_id=number,
            producer_epoch=epoch,
            base_sequence=sequence,
            attributes=TRANSACTIONAL_BIT,
        )

    def write(self, log_id: int, value: bytes) -> tuple[int, int] | AegisError:
        return self.produce(log_id, self.batch(log_id, value))

    def produce(self, log_id: int, data: bytes) -> tuple[int, int] | AegisError:
        client = Client(self.cluster, self.cluster.elect(log_id), Listener.DATA)
        fields = [[[log_id, "t", 0]], Acks.QUORUM, self.name]
        number = client.send(Api.PRODUCE, fields, [data])
        self.cluster.until(lambda: client.reply(number) is not None, "an acknowledgement")
        outcome = client.outcome(number)
        assert outcome is not None
        return outcome

    def send_end(self, *, committed: bool = True) -> tuple[Client, int]:
        client = Client(self.cluster, self.coordinator, Listener.CONTROL)
        fields = [NAME, *self.identity, committed]
        return client, client.send(Api.TRANSACTION_END, fields)

    def end(self, *, committed: bool = True) -> tuple[bool, str] | AegisError:
        """Return the decision and its reason, and takes over the next identity."""
        answer = self.ask(Api.TRANSACTION_END, *self.identity, committed)
        if isinstance(answer, AegisError):
            return answer
        if answer[3] >= 0:
            self.identity, self.sequences = (answer[2], answer[3]), {}
        return answer[0], answer[1]

    @property
    def phase(self) -> Phase:
        """The phase that the coordinator has committed."""
        state_machine: Any = self.coordinator.partition(self.log).state.state_machine
        found: Phase = state_machine.table.transactions[NAME].phase
        return found


def place(cluster: Cluster, topic: str, name: str) -> LogId:
    info = cluster.elect().alive.table.topics[topic]
    return info.partitions[partition_for(name.encode(), len(info.partitions))].log_id


def visible(cluster: Cluster, log_id: int) -> list[bytes | None]:
    """Return the values that the leader shows to readers of committed records."""
    client = Client(cluster, cluster.elect(log_id), Listener.DATA)
    reply = client.ask(Api.FETCH, [0, [[log_id, 0, 1 << 20]], Isolation.COMMITTED])
    (result,) = reply.fields[0]
    data, aborted = bytes(reply.parts[0]), result[4]
    found: list[bytes | None] = []
    for position, header in iter_frames(data):
        if header.kind is not FrameKind.DATA:
            continue
        payload = frame_payload(data, header, position)
        batch = batch_header(payload)
        hidden = any(
            producer == batch.producer_id and first <= batch.base_offset <= last
            for producer, first, last in aborted
        )
        if not batch.is_control and not hidden:
            found += [record.value for record in decode_batch(payload)]
    return found


@pytest.fixture
def cluster() -> Cluster:
    return ready(Cluster(3))


def ready(found: Cluster) -> Cluster:
    """Creates a topic with two partitions and the internal topics of transactions."""
    found.registered()
    for topic in ("__groups", "__transactions"):
        assert Client(found, found.elect()).ask(Api.INTERNAL_TOPIC, [topic]).code == 0
    found.topic("t", partitions=2, replicas=min(3, found.nodes))
    found.settle()
    return found


def test_a_transaction_can_span_the_shards_of_one_node() -> None:
    cluster = ready(Cluster(1, shards=3))
    producer = opened(cluster)
    assert producer.end() == (True, "")
    until_seen(cluster, b"in")


def logs(cluster: Cluster) -> list[LogId]:
    return [partition.log_id for partition in cluster.elect().alive.table.topics["t"].partitions]


def opened(cluster: Cluster) -> Producer:
    """A producer in a transaction that has written to both partitions."""
    producer = Producer(cluster)
    producer.begin()
    assert producer.join(["t", 0], ["t", 1]) is None
    for log_id in logs(cluster):
        assert isinstance(producer.write(log_id, b"in"), tuple)
        assert visible(cluster, log_id) == []
    return producer


def until_seen(cluster: Cluster, *values: bytes) -> None:
    cluster.until(
        lambda: all(visible(cluster, log_id) == list(values) for log_id in logs(cluster)),
        f"{values} in both partitions",
    )


def test_both_partitions_show_a_transaction_together_or_not_at_all(cluster: Cluster) -> None:
    producer = opened(cluster)
    assert producer.end() == (True, "")
    until_seen(cluster, b"in")
    producer.join(["t", 0])
    producer.write(logs(cluster)[0], b"out")
    assert producer.end(committed=False) == (False, "by its producer")
    until_seen(cluster, b"in")
    for log_id in logs(cluster):
        state_machine = cluster.elect(log_id).partition(log_id).state.producers
        assert state_machine.open_transactions == {}


@pytest.mark.parametrize("committed", [True, False])
def test_a_new_coordinator_completes_a_decided_transaction(
    cluster: Cluster, committed: bool
) -> None:
    producer = opened(cluster)
    coordinator, log = producer.coordinator, producer.log
    producer.send_end(committed=committed)

    def is_decided() -> bool:
        transaction = state_machine.table.transactions[NAME]
        return bool(transaction.is_decided)

    state_machine: Any = coordinator.partition(log).state.state_machine
    for _ in range(400):  # one small step at a time, up to the moment of the decision
        if is_decided():
            break
        cluster.settle(turns=1)
    assert is_decided()
    cluster.kill(coordinator)
    cluster.until(lambda: producer.phase is Phase.IDLE, "its end")
    until_seen(cluster, *([b"in"] if committed else []))
    reason = "" if committed else "by its producer"
    assert producer.end(committed=not committed) == (committed, reason), (
        "the outcome can still be asked for"
    )


def test_an_embedded_node_aborts_transactions_of_an_earlier_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The producers have ended with the process, so readers need not wait for the timeout."""
    context = Host.context
    monkeypatch.setattr(Host, "context", lambda host: replace(context(host), embedded=True))
    cluster = ready(Cluster(1))
    producer = opened(cluster)
    host = producer.coordinator
    cluster.tick(20)
    assert producer.phase is Phase.OPEN, "transactions of this run continue"
    cluster.kill(host)
    host.start()
    cluster.until(lambda: producer.phase is Phase.IDLE, "it is aborted", TIMEOUT_MS // TICK_MS // 2)
    until_seen(cluster)
    assert producer.end() == (False, "the program that had begun it has ended")


def test_an_undecided_transaction_is_aborted_after_its_timeout(cluster: Cluster) -> None:
    producer = opened(cluster)
    cluster.kill(producer.coordinator)
    cluster.tick(TIMEOUT_MS // TICK_MS - 40)
    assert producer.phase is Phase.OPEN
    cluster.until(lambda: producer.phase is Phase.IDLE, "its time-out")
    for log_id in logs(cluster):
        assert isinstance(producer.write(log_id, b"late"), ProducerFenced)
    assert isinstance(producer.join(["t", 0]), TransactionAborted)
    assert producer.end() == (False, "it was open for longer than its time-out")
    assert producer.join(["t", 0]) is None, "the producer can continue"
    until_seen(cluster)


@pytest.mark.parametrize("dies", [True, False])
def test_a_coordinator_clock_that_was_ahead_keeps_no_transaction_open_longer(
    cluster: Cluster, dies: bool
) -> None:
    """The clock is an hour ahead when the transaction begins. Then it is corrected, or another
    coordinator takes over."""
    producer = Producer(cluster)
    coordinator = producer.coordinator
    coordinator.wall_offset_ms = 3_600_000
    producer.begin()
    assert producer.join(["t", 0]) is None
    coordinator.wall_offset_ms = 0
    if dies:
        cluster.kill(coordinator)
    cluster.tick(TIMEOUT_MS // TICK_MS - 40)
    assert producer.phase is Phase.OPEN
    cluster.until(lambda: producer.phase is Phase.IDLE, "its time-out")
    assert producer.end() == (False, "it was open for longer than its time-out")


def test_a_new_coordinator_with_a_fast_clock_aborts_no_transaction_early(cluster: Cluster) -> None:
    producer = opened(cluster)
    cluster.tick(TIMEOUT_MS // TICK_MS // 2)
    old = producer.coordinator
    for host in cluster.alive:
        if host is not old:
            host.wall_offset_ms = 3_600_000
    cluster.kill(old)
    cluster.elect(producer.log)
    cluster.tick(TIMEOUT_MS // TICK_MS // 4)
    assert producer.phase is Phase.OPEN
    cluster.until(lambda: producer.phase is Phase.IDLE, "its time-out")


def test_an_open_transaction_survives_the_death_of_a_partition_leader(cluster: Cluster) -> None:
    producer = opened(cluster)
    for log_id in logs(cluster)[:1]:
        cluster.kill(cluster.elect(log_id))
    for log_id in logs(cluster):
        assert visible(cluster, log_id) == []
    assert producer.end() == (True, "")
    until_seen(cluster, b"in")


def test_a_decided_transaction_ends_despite_a_failed_leadership_transfer(cluster: Cluster) -> None:
    """Nothing is appended during the transfer; afterwards the same leader continues."""
    producer = opened(cluster)
    coordinator, log = producer.coordinator, producer.log
    partition = coordinator.partition(log)
    leads_data = {cluster.elect(log_id).key.node for log_id in logs(cluster)}
    away = next(
        host
        for host in cluster.alive
        if host is not coordinator and host.key.node not in leads_data - {coordinator.key.node}
    )
    term = partition.replica.term
    producer.send_end()
    cluster.cut.add(frozenset((coordinator.key.node, away.key.node)))
    partition.step_aside(cluster.member(away.key.node))
    cluster.until(lambda: not partition.replica.transferring, "the end of the attempt")
    assert (partition.is_ready_leader, partition.replica.term) == (True, term)
    cluster.heal()
    cluster.until(lambda: producer.phase is Phase.IDLE, "its end")
    assert partition.replica.term == term
    until_seen(cluster, b"in")


def test_a_marker_confirmation_from_an_earlier_term_changes_nothing(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The same node leads again and receives the confirmations of its first term late."""
    producer = opened(cluster)
    coordinator, log = producer.coordinator, producer.log
    late: list[Callable[[], None]] = []

    def hold(write: Any, exchange: Any) -> None:
        late.append(partial(write, exchange))

    with monkeypatch.context() as slow:
        for host in cluster.alive:
            handlers = host.alive.peer_api._handlers
            held = partial(hold, handlers[Api.WRITE_MARKERS])
            slow.setitem(handlers, Api.WRITE_MARKERS, held)
        producer.send_end()
        cluster.until(lambda: bool(late), "markers on their way")
        for host in (cluster.followers(log)[0], coordinator):
            cluster.hand_over(log, host)
    cluster.until(lambda: producer.phase is Phase.IDLE, "its end")
    for write_now in late:
        write_now()
    cluster.tick(5)
    assert producer.end() == (True, "")
    assert producer.join(["t", 0]) is None
    until_seen(cluster, b"in")


def test_an_operator_can_abort_a_transaction_only_once(cluster: Cluster) -> None:
    producer = opened(cluster)
    identity = producer.identity
    assert producer.ask(Api.TRANSACTION_ABORT, *identity) == []
    until_seen(cluster)
    assert isinstance(producer.ask(Api.TRANSACTION_ABORT, *identity), NoOpenTransaction)
    described = producer.ask(Api.TRANSACTION_DESCRIBE)
    assert isinstance(described, list)
    assert described[2] == Phase.IDLE
    assert described[7][-1][2:4] == [False, "by an operator"]


def test_a_partition_refuses_transactional_batches_unknown_to_the_coordinator(
    cluster: Cluster,
) -> None:
    """Otherwise such a batch would block readers for ever."""
    producer = Producer(cluster)
    producer.begin()
    first, second = logs(cluster)
    assert isinstance(producer.write(first, b"before"), NoOpenTransaction)
    producer.join(["t", 0])
    assert isinstance(producer.write(second, b"elsewhere"), NoOpenTransaction)
    producer.sequences = {}
    producer.name = None
    assert isinstance(producer.write(first, b"of nobody"), InvalidBatch)
    producer.name, producer.sequences = NAME, {}
    assert isinstance(producer.write(first, b"in"), tuple)
    stranger = Producer(cluster)
    stranger.identity = (producer.identity[0] + 500, 0)
    assert isinstance(stranger.write(second, b"out"), ProducerFenced)
    assert producer.end() == (True, "")
    cluster.until(lambda: visible(cluster, first) == [b"in"], "what was committed")
    assert visible(cluster, second) == []
    for log_id in (first, second):
        assert cluster.elect(log_id).partition(log_id).state.producers.open_transactions == {}


def test_a_coordinator_with_old_metadata_does_not_take_a_new_topic_for_deleted(
    cluster: Cluster,
) -> None:
    """A node that is cut off from the controller alone leads `__transactions` with old metadata."""
    producer = Producer(cluster)
    producer.begin()
    controller, log = cluster.elect(), producer.log
    near, far = (host for host in cluster.alive if host is not controller)
    cluster.hand_over(log, near)
    cluster.cut.add(frozenset((controller.key.node, far.key.node)))
    (placed,) = cluster.topic("late").partitions
    assert producer.join(["late", 0]) is None
    assert isinstance(producer.write(placed.log_id, b"in"), tuple)
    cluster.hand_over(log, far)
    assert "late" not in far.alive.table.topics
    client, number = producer.send_end()
    cluster.until(lambda: client.reply(number) is not None, "the decision")
    cluster.heal()
    cluster.until(lambda: visible(cluster, placed.log_id) == [b"in"], "its marker")
    cluster.until(lambda: producer.phase is Phase.IDLE, "its end")


def test_a_batch_is_refused_when_its_topic_is_deleted_during_the_coordinator_check(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    producer = Producer(cluster)
    producer.begin()
    log_id = logs(cluster)[0]
    leader = cluster.elect(log_id)
    asked: list[Callable[[AegisError | None], None]] = []
    admission = leader.alive.admission
    monkeypatch.setattr(admission, "_ask", lambda *_: asked.append(_[-1]))
    client = Client(cluster, leader, Listener.DATA)
    fields = [[[log_id, "t", 0]], Acks.QUORUM, NAME]
    number = client.send(Api.PRODUCE, fields, [producer.batch(log_id, b"in")])
    assert Client(cluster, cluster.elect()).ask(Api.DELETE_TOPIC, ["t"]).code == 0
    cluster.until(lambda: log_id not in leader.alive.manager.partitions, "the topic's end")
    asked[0](None)
    cluster.tick(5)
    assert isinstance(client.outcome(number), NotLeader)
    assert leader.alive.clients.in_flight_bytes == 0


def test_late_packets_of_an_earlier_transaction_change_nothing(cluster: Cluster) -> None:
    """A produce, a join and an end request arrive again after a later transaction has begun."""
    producer = opened(cluster)
    log_id = logs(cluster)[0]
    late, old = producer.batch(log_id, b"late"), producer.identity
    producer.end()
    producer.join(["t", 0])
    assert isinstance(producer.write(log_id, b"second"), tuple)
    assert isinstance(producer.produce(log_id, late), ProducerFenced)
    assert producer.ask(Api.TRANSACTION_END, *old, False) == [True, "", *producer.identity]
    assert isinstance(producer.ask(Api.TRANSACTION_JOIN, *old, [["t", 1]], 0), NoOpenTransaction)
    assert producer.phase is Phase.OPEN
    assert producer.end() == (True, "")
    cluster.until(lambda: visible(cluster, log_id) == [b"in", b"second"], "both")


# ---- checks, each of which must fail with its planted mistake


def check_markers_follow_the_decision(cluster: Cluster) -> None:
    """While the followers' disks are held, no decision is durable, so no marker may be written."""
    producer = opened(cluster)
    coordinator = producer.coordinator
    before = {
        log_id: cluster.elect(log_id).partition(log_id).log.end_offset for log_id in logs(cluster)
    }
    held = [host for host in cluster.alive if host is not coordinator]
    for host in held:
        host.hold_syncs = True
    producer.send_end()
    cluster.settle()
    ends = {log_id: max(end_offsets(cluster, log_id)) for log_id in before}
    for host in held:
        host.hold_syncs = False
    assert ends == before, "a marker was written before the decision was durable"


def end_offsets(cluster: Cluster, log_id: int) -> Iterator[int]:
    for host in cluster.alive:
        yield host.partition(log_id).log.end_offset


def check_every_read_stops_at_open_transactions(cluster: Cluster) -> None:
    opened(cluster)


def check_fences_outlive_their_leader(cluster: Cluster) -> None:
    producer = opened(cluster)
    log_id = logs(cluster)[0]
    old = producer.identity
    assert producer.end() == (True, "")
    until_seen(cluster, b"in")
    cluster.kill(cluster.elect(log_id))
    producer.identity, producer.sequences = old, {}
    assert isinstance(producer.write(log_id, b"again"), ProducerFenced), "a fence was lost"


def check_positions_are_fenced(cluster: Cluster) -> None:
    """A session that is not the member's own cannot commit offsets within a transaction."""
    producer = Producer(cluster)
    producer.begin()
    log = place(cluster, "__groups", "g")
    client = Client(cluster, cluster.elect(log), Listener.CONTROL)
    beat = ["g", "m", "one", False, ["t"], 5_000, "here", 0, {}]
    assert client.ask(Api.GROUP_BEAT, beat, ms_left=100).code == 0
    row = ["t", 0, logs(cluster)[0], 1]
    fields = ["g", "m", "another session", 1, 1, [row], *producer.identity]
    reply = client.ask(Api.GROUP_COMMIT, fields)
    assert reply.code != 0, "the offsets of another session were accepted"
    assert isinstance(error_from_reply(reply.code, reply.fields), MemberFenced)


@pytest.mark.parametrize("places", [None, [["t", 0]]], ids=["all", "named"])
def test_stable_offsets_wait_for_an_open_transaction(cluster: Cluster, places: Any) -> None:
    producer = Producer(cluster)
    producer.begin()
    log = place(cluster, "__groups", "g")
    number = cluster.elect(log).partition(log).name.partition
    assert producer.join(["__groups", number]) is None
    client = Client(cluster, cluster.elect(log), Listener.CONTROL)
    fields = ["g", "", "", 0, 0, [["t", 0, logs(cluster)[0], 1]], *producer.identity]
    assert client.ask(Api.GROUP_COMMIT, fields).code == 0
    reply = client.ask(Api.GROUP_OFFSETS, ["g", places, True])
    assert reply.code != 0, "an offset that may still change was told as stable"
    assert "may still change" in str(error_from_reply(reply.code, reply.fields))
    assert client.ask(Api.GROUP_OFFSETS, ["g", places, False]).code == 0
    assert client.ask(Api.GROUP_OFFSETS, ["g", [["t", 1]], True]).code == 0


def marker_before_the_decision(patch: pytest.MonkeyPatch) -> None:
    def after_commit(self: TransactionCoordinator, index: LogIndex, name: str) -> None:
        transaction = self.state_machine.get(name)
        assert transaction is not None
        number, epoch = transaction.identity
        marker = Marker(number, epoch + 1, transaction.phase is Phase.COMMITTING, 1)
        self._sender.send(
            [MarkerToSend(part, marker, lambda _: None) for part in transaction.participants]
        )

    patch.setattr(TransactionCoordinator, "_after_commit", after_commit)


def one_read_path_ignores_the_last_stable_offset(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Partition, "readable_end", lambda self, *, committed: self.high_watermark)


def fences_are_lost_with_the_leader(patch: pytest.MonkeyPatch) -> None:
    """Only the leader that wrote a marker knows of it, because no table is built from markers."""
    right = ProducerTable.end_transaction

    def end_transaction(self: ProducerTable, marker: Marker, **place: Any) -> None:
        right(self, marker, **place)
        self.applied_states.pop(ProducerId(marker.producer_id), None)

    patch.setattr(ProducerTable, "end_transaction", end_transaction)


def positions_are_not_fenced(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(group_coordinator, "check_commit", lambda *_: None)


CHECKS: list[tuple[Callable[[Cluster], None], Callable[[pytest.MonkeyPatch], None]]] = [
    (check_markers_follow_the_decision, marker_before_the_decision),
    (check_every_read_stops_at_open_transactions, one_read_path_ignores_the_last_stable_offset),
    (check_fences_outlive_their_leader, fences_are_lost_with_the_leader),
    (check_positions_are_fenced, positions_are_not_fenced),
]


@pytest.mark.parametrize(("check", "mistake"), CHECKS, ids=[m.__name__ for _, m in CHECKS])
def test_each_transaction_check_fails_only_with_its_planted_mistake(
    check: Callable[[Cluster], None], mistake: Callable[[pytest.MonkeyPatch], None]
) -> None:
    clusters = [ready(Cluster(3)), ready(Cluster(3))]  # both are prepared without the mistake
    assert_found(mistake, fails(lambda: check(clusters.pop())))
