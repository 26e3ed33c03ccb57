"""After an exchange is over, a shard remembers no more than before, whatever became of it.

A table that grows with each exchange would fill the memory after days.
"""

from __future__ import annotations

import gc
from collections import Counter, deque
from typing import TYPE_CHECKING

import pytest

from aegis_cluster import limits
from aegis_cluster.broker.api import listeners
from aegis_cluster.broker.groups.sessions import Sessions
from aegis_cluster.broker.network.exchange import Exchange
from aegis_cluster.broker.network.transport import Listener
from aegis_cluster.broker.reconcile.replicas import ReplicaReconciler
from aegis_cluster.broker.records.fetch import Fetches
from aegis_cluster.broker.subscriptions.consumers import Consumers
from aegis_cluster.errors import AegisError
from aegis_cluster.wire.messages.peers import CopySnapshot
from aegis_cluster.wire.protocol import Api
from tests.broker.groups.test_failover import Group
from tests.broker.harness import Asked, Client, Cluster, batch, topic_fields
from tests.broker.transactions import test_failover as transactions
from tests.planted import assert_found, shared

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

TICKS = 1_300
"""65 s: all timeouts of these exchanges have passed."""
LOGS = frozenset(
    {
        *("Tail._metas", "Tail._frames", "Tail._view[]", "TailCache._by_age"),
        *("RaftLog._ends", "RaftLog._run_starts", "RaftLog._run_terms", "LogMetadata.terms"),
        "ProducerTable.aborted_ranges",
    }
)
"""These grow and shrink with the records that they describe."""
BOUNDED = frozenset(
    {
        *("Clients._clients", "Replica._votes", "Replica._early"),
        *(f"{kind}Requests._begun" for kind in ("Group", "Subscription", "Transaction")),
    }
)
"""These have at most one entry for each partition, member or connection, but fill slowly."""
CONNECTIONS = 4
"""This many clients and links are remembered, and each round has more."""
RULES = [1_000, 3, "", "round_robin", False]


def remembered(root: object) -> Counter[str]:
    """Counts the entries of all containers that an object reaches, by attribute."""
    found: Counter[str] = Counter()
    seen: set[int] = set()
    rest: list[tuple[str, object]] = [("root", root)]
    while rest:
        name, current = rest.pop()
        if id(current) in seen:
            continue
        seen.add(id(current))
        if isinstance(current, dict | list | set | deque | tuple):
            if not isinstance(current, tuple):
                found[name] += len(current)
            parts = [*current.keys(), *current.values()] if isinstance(current, dict) else current
            rest += [(f"{name}[]", part) for part in parts]
        elif _is_the_products(type(current).__module__):
            rest += [
                (f"{type(current).__name__}.{key}", value) for key, value in attributes(current)
            ]
    return found


def _is_the_products(module: str) -> bool:
    return module.startswith("aegis_cluster.") and not module.startswith("aegis_cluster.testing.")


def attributes(instance: object) -> Iterator[tuple[str, object]]:
    yield from getattr(instance, "__dict__", {}).items()
    for kind in type(instance).__mro__:
        for name in kind.__dict__.get("__slots__", ()):
            if hasattr(instance, name):
                yield name, getattr(instance, name)


# ---- exchanges, each repeated by clients that connect and disconnect


def writes_and_reads(cluster: Cluster, number: int) -> None:
    log_id = cluster.elect().alive.table.topics["t"].partitions[0].log_id
    client = Client(cluster, cluster.elect(log_id))
    client.stored(log_id, batch(b"x"))
    assert client.ask(Api.LIST_OFFSETS, [[log_id]]).code == 0
    end = client.host.partition(log_id).high_watermark
    client.send(Api.FETCH, [2_000, [[log_id, end, 1_000]]])
    client.send(Api.METADATA, [10**6, ["t"]], ms_left=2_000)


def a_leader_that_loses_what_it_was_asked(cluster: Cluster, number: int) -> None:
    log_id = cluster.elect().alive.table.topics["t"].partitions[0].log_id
    leader = cluster.elect(log_id)
    client = Client(cluster, leader)
    cluster.isolate(leader.key.node)
    client.produce(log_id, batch(b"x"))
    client.send(Api.LIST_OFFSETS, [[log_id]])
    client.send(Api.FETCH, [2_000, [[log_id, 10**6, 1_000]]])
    client.send(Api.CREATE_TOPIC, topic_fields("never"), ms_left=1_000)
    cluster.until(lambda: cluster.leader(log_id) not in (None, leader), "another leader")
    cluster.heal()


def members_that_come_and_go(cluster: Cluster, number: int) -> None:
    for leaves in (True, False):
        member = Group(cluster, f"member {number} {leaves}")
        client = member.client()
        member.beat(client)
        fields = ["g", member.name, "session"]
        if leaves:
            assert client.ask(Api.GROUP_LEAVE, fields).code == 0
        else:
            client.host.alive.client_gone(Listener.CONTROL, client.origin)


def transactions_that_end_or_do_not(cluster: Cluster, number: int) -> None:
    log_id = cluster.elect().alive.table.topics["t"].partitions[0].log_id
    producer = transactions.Producer(cluster)
    producer.begin(f"token {number}")
    assert producer.join(["t", 0]) is None
    assert not isinstance(producer.write(log_id, b"x"), AegisError)
    if number % 2:
        producer.end(committed=number % 4 == 1)


def consumers_that_settle_or_die(cluster: Cluster, number: int) -> None:
    table = cluster.elect().alive.table
    log = table.topics["t"].partitions[0].log_id
    place = transactions.place(cluster, "__subscriptions", "t\0s")
    client = Client(cluster, cluster.elect(place))
    opened = client.ask(Api.SUBSCRIPTION_OPEN, ["t", "s", "have", "token", RULES, [[log, 0]], True])
    token, name = opened.fields[0], f"consumer {number}"
    fields = ["t", "s", token, name, "here", 1, 10, [0], "", 10, True]
    client.send(Api.SUBSCRIPTION_POLL, fields, ms_left=2_000)
    cluster.settle()
    if number % 2:
        client.send(Api.SUBSCRIPTION_LEAVE, ["t", "s", token, name])
    else:
        client.host.alive.client_gone(Listener.CONTROL, client.origin)


def topics_that_come_and_go(cluster: Cluster, number: int) -> None:
    log_id = cluster.topic("passing").partitions[0].log_id
    client = Client(cluster, cluster.elect(log_id))
    client.stored(log_id, batch(b"x"))
    client.send(Api.FETCH, [2_000, [[log_id, 1, 1_000]]])
    assert Client(cluster, cluster.elect()).ask(Api.DELETE_TOPIC, ["passing"]).code == 0


def snapshots_that_nobody_fetches_whole(cluster: Cluster, number: int) -> None:
    log_id = cluster.elect().alive.table.topics["t"].partitions[0].log_id
    server = cluster.elect(log_id).alive.snapshot_server
    server.handle(Asked(), CopySnapshot(log_id, 0, 0, True))


EXCHANGES = [
    writes_and_reads,
    a_leader_that_loses_what_it_was_asked,
    members_that_come_and_go,
    transactions_that_end_or_do_not,
    consumers_that_settle_or_die,
    topics_that_come_and_go,
    snapshots_that_nobody_fetches_whole,
]


@shared
def grown(exchange: Callable[[Cluster, int], None]) -> dict[str, tuple[int, int]]:
    """Return the containers that have grown after more of these exchanges, once all is quiet."""
    cluster = Cluster()
    cluster.topic()
    asker = Client(cluster, cluster.elect())
    for topic in ("__groups", "__transactions", "__subscriptions"):
        assert asker.ask(Api.INTERNAL_TOPIC, [topic]).code == 0
    counts: list[Counter[str]] = []
    for start in (0, 8, 16):
        for number in range(start, start + 8):
            exchange(cluster, number)
        cluster.tick(TICKS)
        counts.append(sum((remembered(host.alive) for host in cluster.alive), Counter()))
        for clients in (host.alive.clients for host in cluster.alive):
            held = (clients.in_flight_bytes, clients.reading_bytes, clients.items_waiting)
            assert held == (0, 0, 0), "nothing stays counted"
    _, before, after = counts
    return {
        name: (before[name], count)
        for name, count in after.items()
        if count > before[name] and name not in LOGS | BOUNDED
    }


@pytest.fixture(autouse=True)
def _few_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CONNECTIONS_MAX", CONNECTIONS)
    monkeypatch.setattr(listeners, "PEERS_MAX", CONNECTIONS)


@pytest.mark.parametrize("exchange", EXCHANGES, ids=lambda exchange: exchange.__name__)
def test_repeated_exchanges_leave_nothing_in_memory(
    exchange: Callable[[Cluster, int], None],
) -> None:
    assert grown(exchange) == {}


@pytest.mark.parametrize("exchange", EXCHANGES, ids=lambda exchange: exchange.__name__)
def test_a_request_is_freed_without_the_garbage_collector(
    exchange: Callable[[Cluster, int], None],
) -> None:
    """A shard collects rarely, and each request may hold megabytes."""
    cluster = Cluster()
    cluster.topic()
    asker = Client(cluster, cluster.elect())
    for topic in ("__groups", "__transactions", "__subscriptions"):
        assert asker.ask(Api.INTERNAL_TOPIC, [topic]).code == 0
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        exchange(cluster, 1)
        cluster.tick(100)
        gc.collect()
        assert [
            Api(instance.request.api) for instance in gc.garbage if isinstance(instance, Exchange)
        ] == []
    finally:
        gc.set_debug(0)
        gc.garbage.clear()


def fetches_that_are_over_are_kept(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Fetches, "_forget", lambda self, call: None)


def members_that_left_are_kept(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Sessions, "drop", Sessions.get)


def consumers_that_left_are_kept(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Consumers, "remove", lambda *_, **__: None)


def replicas_of_deleted_topics_are_kept(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ReplicaReconciler, "_is_gone", lambda self, log_id: False)


MISTAKES = [
    (writes_and_reads, fetches_that_are_over_are_kept),
    (members_that_come_and_go, members_that_left_are_kept),
    (consumers_that_settle_or_die, consumers_that_left_are_kept),
    (topics_that_come_and_go, replicas_of_deleted_topics_are_kept),
]


@pytest.mark.sampled_mistakes
@pytest.mark.parametrize(("exchange", "mistake"), MISTAKES, ids=lambda function: function.__name__)
def test_a_planted_mistake_is_found(
    exchange: Callable[[Cluster, int], None], mistake: Callable[[pytest.MonkeyPatch], None]
) -> None:
    assert_found(mistake, lambda: grown(exchange))
