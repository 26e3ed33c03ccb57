"""Appends and reads of streams survive leader changes and lost indexes."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster.broker import machine_clock
from aegis_cluster.broker.events import indexer
from aegis_cluster.broker.events.stream_index import StreamIndex
from aegis_cluster.broker.replica import last_snapshot
from aegis_cluster.errors import (
    AegisError,
    InvalidBatch,
    InvalidTopic,
    NotLeader,
    NotReady,
    OutcomeUnknown,
    PeerViolation,
    Throttled,
    WrongExpectedVersion,
)
from aegis_cluster.wire.codes import error_from_reply
from aegis_cluster.wire.descriptions import TopicSettings
from aegis_cluster.wire.event_frames import ANY, MAX_AGE_MS, NO_STREAM, SETTINGS_PREFIX
from aegis_cluster.wire.protocol import Api
from tests.broker.events.test_state_machine import ids
from tests.broker.harness import Client, Cluster, Host, batch, records_of

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from aegis_cluster.broker.events.stream_index import VersionSpan
    from aegis_cluster.ids import LogId
    from aegis_cluster.storage.log.partition_log import PartitionLog

STORE = TopicSettings(kind="eventstore")


class Store:
    """One partition of an event store, and a client of its leader."""

    def __init__(self, nodes: int = 3, **options: Any) -> None:
        self.cluster = Cluster(nodes, **options)
        info = self.cluster.topic("events", replicas=nodes, settings=STORE)
        self.log_id = info.partitions[0].log_id
        self.client = self.of(self.cluster.elect(self.log_id))
        self._number = 0
        self.sent: dict[tuple[str, bytes], bytes] = {}
        """The data of each event, which a retry has to repeat."""

    def of(self, host: Host) -> Client:
        return Client(self.cluster, host)

    def send(self, *streams: Sequence[Any], client: Client | None = None) -> int:
        """Each row is [stream, expected, ids, marks]."""
        rows: list[list[Any]] = [[*row, *[None] * (4 - len(row))] for row in streams]
        events = [
            (row[0], row[2][at : at + 16]) for row in rows for at in range(0, len(row[2]), 16)
        ]
        values = [
            self.sent.setdefault(event, b"%d" % number)
            for number, event in enumerate(events, self._number)
        ]
        self._number += len(events)
        client = client or self.client
        return client.send(Api.EVENT_APPEND, [[[self.log_id, rows]]], [batch(*values)])

    def outcome(self, number: int, client: Client | None = None) -> Any:
        client = client or self.client
        self.cluster.until(lambda: client.reply(number) is not None, "an answer to an append")
        reply = client.reply(number)
        assert reply is not None
        assert reply.code == 0, reply
        (result,) = reply.fields[0]
        return result[3] if result[0] == 0 else error_from_reply(result[0], result[1:])

    def append(self, *streams: Sequence[Any]) -> Any:
        return self.outcome(self.send(*streams))

    def read(
        self,
        stream: str,
        start: int | None = None,
        limit: int | None = None,
        *,
        backwards: bool = False,
        bytes_max: int = 1 << 20,
        client: Client | None = None,
    ) -> tuple[int, list[bytes | None], int | None]:
        """Return the last version, the values as answered, and the version to continue at."""
        fields = [self.log_id, stream, start, limit, backwards, bytes_max]
        reply = (client or self.client).ask(Api.EVENT_READ, fields)
        if reply.code:
            raise error_from_reply(reply.code, reply.fields)
        last, _, _, following, spans, *_ = reply.fields
        by_offset = {record.offset: record.value for record in records_of(reply.parts[0])}
        values = [by_offset[offset + n] for _, count, offset in spans for n in range(count)]
        return last, values, following


def test_an_append_is_one_frame_and_a_stream_is_read_back() -> None:
    store = Store()
    assert store.append(["a", NO_STREAM, ids(1, 2)], ["b", NO_STREAM, ids(3)]) == [[0, 1], [0, 0]]
    assert store.append(["a", 1, ids(4)]) == [[2, 2]]
    assert store.read("a") == (2, [b"0", b"1", b"3"], None)
    assert store.read("b") == (0, [b"2"], None)
    assert store.read("nobody") == (-1, [], None)
    assert store.read("a", 1, 1) == (2, [b"0", b"1"], None)  # whole frames; the client cuts them
    assert store.read("a", backwards=True, limit=1) == (2, [b"3"], None)
    assert store.read("a", bytes_max=1) == (2, [b"0", b"1"], 2)
    assert store.read("a", 2, bytes_max=1) == (2, [b"3"], None)
    assert store.read("a", backwards=True, bytes_max=1) == (2, [b"3"], 1)


def test_conflicts_name_both_versions_and_write_nothing() -> None:
    store = Store()
    first, second = store.send(["a", NO_STREAM, ids(1)]), store.send(["a", NO_STREAM, ids(2)])
    assert store.outcome(first) == [[0, 0]]
    lost = store.outcome(second)
    assert isinstance(lost, WrongExpectedVersion)
    assert (lost.stream, lost.expected, lost.actual) == ("a", NO_STREAM, 0)
    both = store.append(["b", NO_STREAM, ids(3)], ["a", 7, ids(4)])
    assert isinstance(both, WrongExpectedVersion)
    assert store.read("b")[0] == -1


def test_a_repeated_append_gets_the_same_answer_from_the_next_leader() -> None:
    store = Store()
    assert store.append(["a", NO_STREAM, ids(1, 2)]) == [[0, 1]]
    store.cluster.kill(store.client.host)
    store.client = store.of(store.cluster.elect(store.log_id))
    assert store.append(["a", NO_STREAM, ids(1, 2)]) == [[0, 1]]
    assert store.append(["a", 1, ids(3)]) == [[2, 2]]
    assert store.read("a")[0] == 2


def test_an_isolated_leader_gives_no_answer_that_rests_on_lost_events() -> None:
    store = Store()
    leader = store.client.host
    store.cluster.isolate(leader.key.node)
    mine, refused = store.send(["a", NO_STREAM, ids(1)]), store.send(["a", NO_STREAM, ids(2)])
    others = [host for host in store.cluster.hosts.values() if host is not leader]
    store.cluster.until(
        lambda: any(host.partition(store.log_id).is_ready_leader for host in others),
        "another leader",
    )
    store.cluster.heal()
    assert isinstance(store.outcome(mine), OutcomeUnknown)
    assert isinstance(store.outcome(refused), NotLeader)


def test_every_replica_has_the_stream_index_and_rebuilds_a_lost_one() -> None:
    store = Store()
    for number in range(20):
        store.append([f"s{number % 3}", ANY, ids(number)])
    index = store.client.host.alive.events._indexer._index
    index.file.close()  # the index was in memory
    assert store.read("s0")[0] == 6
    store.cluster.kill(store.client.host)
    store.client = store.of(store.cluster.elect(store.log_id))
    last, values, _ = store.read("s1")
    assert (last, values) == (6, [b"%d" % n for n in range(1, 20, 3)])


def test_a_snapshot_keeps_streams_and_event_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(last_snapshot, "TOPIC_SNAPSHOT_FRAMES", 20)
    store = Store(nodes=1)
    for number in range(30):
        store.append(["a", number - 1, ids(number)])
    host = store.client.host
    store.cluster.until(lambda: host.partition(store.log_id).snapshot.index >= 20, "a snapshot")
    store.cluster.kill(host)
    host.start()
    store.client = store.of(store.cluster.elect(store.log_id))
    assert store.append(["a", 28, ids(99)]).actual == 29
    assert store.append(["a", 28, ids(29)]) == [[29, 29]]  # a repeat gets the first answer
    assert store.read("a")[0] == 29


def test_an_index_survives_a_restart_from_a_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At first the index is ahead of the applied state. Even so, a long log is not read again."""
    monkeypatch.setattr(last_snapshot, "TOPIC_SNAPSHOT_FRAMES", 20)
    forgotten: list[LogId] = []

    class Index(StreamIndex):
        def forget(self, log_id: LogId) -> None:
            forgotten.append(log_id)
            super().forget(log_id)

    store = Store(nodes=1)
    host = store.client.host
    host.alive.events._indexer._index = Index(str(tmp_path / "streams.sqlite"))
    for number in range(30):
        store.append(["a", number - 1, ids(number)])
    store.cluster.until(lambda: host.partition(store.log_id).snapshot.index >= 20, "a snapshot")
    assert store.read("a")[0] == 29
    host.alive.events._indexer._index.file.close()
    store.cluster.kill(host)
    host.start()
    host.alive.events._indexer._index = Index(str(tmp_path / "streams.sqlite"))
    store.client = store.of(store.cluster.elect(store.log_id))
    assert store.read("a") == (29, [b"%d" % number for number in range(30)], None)
    assert not forgotten
    host.alive.events._indexer._index.file.close()


@pytest.mark.parametrize("old", [0, 1, 3, 150, 297, 300])
def test_a_few_lookups_skip_all_expired_events(old: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Readers must not wait until a million events beyond `max_age` have been read one by one."""
    looks: list[VersionSpan] = []
    right = indexer._frame_of

    def frame_of(log: PartitionLog, span: VersionSpan, *known: Any) -> bytes:
        looks.append(span)
        return right(log, span, *known)

    monkeypatch.setattr(indexer, "_frame_of", frame_of)
    store = Store(nodes=1)
    first = 0
    while first < 300:  # the first appends have one event, the others three
        count = 1 if first < 3 else 3
        if first == old:
            store.cluster.now_ms += 3_600_000
        store.append(["a", first - 1, ids(*range(first, first + count))])
        first += count
    if old == 300:
        store.cluster.now_ms += 3_600_000
    store.append([SETTINGS_PREFIX + "a", ANY, ids(999), {MAX_AGE_MS: 1_800_000}])
    wanted = [b"%d" % number for number in range(old, 300)]
    assert store.read("a") == (299, wanted, None)
    assert set(store.read("a", backwards=True)[1]) == set(wanted)
    looks.clear()
    assert store.read("a", bytes_max=1)[1] == wanted[: 1 if old < 3 else 3]
    assert len(looks) <= 10
    for start in (4, 151):
        assert store.read("a", start)[1][-1:] == wanted[-1:]


def test_a_wrong_clock_hides_no_event(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine_clock, "DOUBT_TIMEOUT_MS", 1_000)
    store = Store()
    store.append(["a", NO_STREAM, ids(0, 1)])
    store.append([SETTINGS_PREFIX + "a", ANY, ids(9), {MAX_AGE_MS: 1_800_000}])
    for host in store.cluster.alive:
        host.wall_offset_ms = 3_600_000
        store.cluster.tick(50)
        assert store.read("a") == (1, [b"0", b"1"], None)
    store.cluster.kill(store.client.host)
    store.client = store.of(store.cluster.elect(store.log_id))
    assert store.read("a") == (1, [b"0", b"1"], None)
    store.cluster.now_ms += 1_800_000
    assert store.read("a") == (1, [], None)


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE spans SET frame = frame - 1",
        "UPDATE spans SET first = 9 WHERE first = 5",
        "DELETE FROM spans WHERE first = 2",
        "DELETE FROM spans",
        "DROP TABLE spans",
    ],
)
def test_a_damaged_index_is_detected_and_rebuilt(
    damage: str, caplog: pytest.LogCaptureFixture
) -> None:
    store = Store(nodes=1)
    for number in range(6):
        store.append(["a", number - 1, ids(number)])
    store.read("a")
    index = store.client.host.alive.events._indexer._index
    with index.file.opened() as connection:
        connection.execute(damage)
    assert store.read("a") == (5, [b"0", b"1", b"2", b"3", b"4", b"5"], None)
    assert "is rebuilt" in caplog.text


def test_events_that_were_being_indexed_when_the_index_was_dropped_are_indexed_again(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Otherwise the new index would start in the middle, and earlier events would seem too old."""
    store = Store(nodes=1)
    for number in range(5):
        store.append(["a", number - 1, ids(number)])
    store.append([SETTINGS_PREFIX + "a", ANY, ids(99), {MAX_AGE_MS: 3_600_000}])
    assert store.read("a", backwards=True)[1] == [b"4", b"3", b"2", b"1", b"0"]
    indexing = store.client.host.alive.events._indexer
    with indexing._index.file.opened() as connection:
        connection.execute("UPDATE spans SET frame = frame - 1")
    jobs: deque[Any] = deque()
    monkeypatch.setattr(indexing, "_run_in_thread", lambda *job: jobs.append(job))
    fields = [store.log_id, "a", None, None, True, 1 << 20]
    numbers = [store.client.send(Api.EVENT_READ, fields) for _ in range(2)]
    store.cluster.settle()
    store.append(["a", 4, ids(5)])
    store.cluster.tick(indexer.INDEX_EVERY_TICKS)
    assert len(jobs) == 3, "two jobs read the index, and one extends it"
    while jobs:
        work, done = jobs.popleft()
        done(work())
    store.cluster.settle()
    replies = [answer for answer in store.client.replies if answer.correlation in numbers]
    assert [sum(count for _, count, _ in answer.fields[4]) for answer in replies] == [5, 5]
    assert caplog.text.count("is rebuilt") == 1


def test_a_read_whose_replica_is_removed_meanwhile_is_to_be_repeated(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    store = Store(nodes=1)
    store.append(["a", NO_STREAM, ids(0)])
    store.read("a")
    shard = store.client.host.alive
    jobs: deque[Any] = deque()
    monkeypatch.setattr(shard.events._indexer, "_run_in_thread", lambda *job: jobs.append(job))
    number = store.client.send(Api.EVENT_READ, [store.log_id, "a", None, None, True, 1 << 20])
    store.cluster.settle()
    shard.manager.remove(store.log_id)
    while jobs:
        work, done = jobs.popleft()
        done(work())
    reply = store.client.reply(number)
    assert isinstance(error_from_reply(reply.code, reply.fields), NotReady)
    assert "is rebuilt" not in caplog.text


def test_without_a_reader_many_appends_are_indexed_together(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store = Store(nodes=1)
    store.append(["a", NO_STREAM, ids(0)])
    store.read("a")
    added, add = [], StreamIndex.add

    def counting(
        self: StreamIndex, log_id: LogId, spans: list[VersionSpan], **progress: Any
    ) -> None:
        added.append(len(spans))
        add(self, log_id, spans, **progress)

    monkeypatch.setattr(StreamIndex, "add", counting)
    for number in range(1, 1 + indexer.INDEX_EVERY_TICKS):
        store.append(["a", ANY, ids(number)])
        store.cluster.tick()
    store.cluster.tick(indexer.INDEX_EVERY_TICKS)
    assert sum(added) == indexer.INDEX_EVERY_TICKS
    assert len(added) <= 2


def test_a_long_backlog_is_indexed_with_a_chunk_in_every_tick(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(indexer, "INDEX_BYTES", 1)
    store = Store(nodes=1)
    store.append(["a", NO_STREAM, ids(0)])
    store.read("a")
    for number in range(1, 11):
        store.append(["a", ANY, ids(number)])
    store.cluster.tick(indexer.INDEX_EVERY_TICKS + 10)
    host = store.client.host
    index = host.alive.events._indexer._index
    assert index.progress(store.log_id) == host.partition(store.log_id).applied


def test_reads_are_refused_when_too_many_wait_for_a_damaged_index(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store = Store(nodes=1)
    store.append(["a", NO_STREAM, ids(1)])
    store.read("a")
    with store.client.host.alive.events._indexer._index.file.opened() as connection:
        connection.execute("DELETE FROM spans")
    monkeypatch.setattr(indexer, "EVENT_READS_WAITING_MAX", 1)
    fields = [store.log_id, "a", None, None, False, 1 << 20]
    numbers = [store.client.send(Api.EVENT_READ, fields) for _ in range(2)]
    store.cluster.until(lambda: all(map(store.client.reply, numbers)), "answers")
    replies = [answer for answer in store.client.replies if answer.correlation in numbers]
    answered, refused = sorted(replies, key=lambda answer: answer.code)
    assert answered.code == 0
    assert isinstance(error_from_reply(refused.code, refused.fields), Throttled)
    assert store.client.host.alive.clients.reading_bytes == 0


def test_event_stores_and_plain_topics_refuse_each_others_batches() -> None:
    store = Store(nodes=1)
    plain = store.cluster.topic("plain", replicas=1).partitions[0].log_id
    fields = [[[plain, [["a", ANY, ids(1), None]]]]]
    reply = store.client.ask(Api.EVENT_APPEND, fields, [batch(b"x")])
    assert isinstance(_error(reply.fields[0][0]), InvalidTopic)
    fields = [[[store.log_id, [["a", ANY, ids(1, 2), None]]]]]
    reply = store.client.ask(Api.EVENT_APPEND, fields, [batch(b"x")])
    assert isinstance(_error(reply.fields[0][0]), InvalidBatch)
    number = store.client.produce(store.log_id, batch(b"x"))
    store.cluster.settle()
    assert isinstance(store.client.outcome(number), InvalidTopic)


@pytest.mark.parametrize(
    "row",
    [
        ["", ANY, ids(1), None],
        ["$a", ANY, ids(1), None],
        ["a", -3, ids(1), None],
        ["a", ANY, b"short", None],
        ["a", ANY, ids(1), {"deleted": True}],
        ["$$a", ANY, ids(1), {"unheard of": 1}],
        ["x" * 300, ANY, ids(1), None],
        "a",
    ],
)
def test_malformed_appends_break_the_protocol(row: Any) -> None:
    store = Store(nodes=1)
    error = store.client.refusal(Api.EVENT_APPEND, [[[store.log_id, [row]]]], [batch(b"x")])
    assert isinstance(error, PeerViolation)


def _error(result: list[Any]) -> AegisError:
    return error_from_reply(result[0], result[1:])


def test_an_index_of_another_history_of_the_log_is_built_again() -> None:
    """A list cannot notice by itself that streams are missing."""
    store = Store(nodes=1)
    store.append(["a", NO_STREAM, ids(1)])
    store.read("a")
    with store.client.host.alive.events._indexer._index.file.opened() as connection:
        connection.executescript("UPDATE spans SET stream = 'x'; UPDATE chains SET chain = x'00'")
    store.append(["b", NO_STREAM, ids(2)])
    listed = store.client.ask(Api.EVENT_LIST, [store.log_id, "", "", 10]).fields[0]
    assert [row[0] for row in listed] == ["a", "b"]
