"""Who a caller is, and what programs can do with the rights that they have."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster.broker.acl.authorization import Authorization
from aegis_cluster.broker.parts import HandlerRegistry
from aegis_cluster.client.admin.acls import AclCache
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.errors import Forbidden, NotReady, Refused, TopicExists
from aegis_cluster.event import Event, EventStore
from aegis_cluster.security.acl.authorizer import AccessResult
from aegis_cluster.security.acl.model import Caller, Mode
from aegis_cluster.security.key_owner import KeyOwner
from aegis_cluster.wire.batch import encode_batch
from aegis_cluster.wire.codes import error_from_reply
from aegis_cluster.wire.layout import TRANSACTIONAL_BIT
from aegis_cluster.wire.protocol import Api, encode_request
from chaos.users import HOST
from tests.broker.harness import Client, Cluster, batch, hello
from tests.security.acl.cluster import allow, everything, keyed


@pytest.fixture
def cluster():
    with keyed(nodes=1) as cluster:
        cluster.topics("mine", "theirs", partitions=1)
        yield cluster


def publish(topic, **options):
    return lambda engine: engine.publish(topic, "x", **options)


def log_of(cluster, topic):
    return cluster.shards[0].table.topics[topic].partitions[0].log_id


async def send(cluster, api, fields, parts=(), caller=None):
    deadline = cluster.deadline(10)
    link = cluster.link(cluster.metadata.control_endpoints()[0], caller=caller)
    await link.ready(deadline)
    return await link.request(api, fields, parts, deadline=deadline)


def test_rules_only_count_once_they_are_enforced_and_audit_tells_which_would(cluster):
    acts = []
    cluster.shards[0].env.authorizer.listeners.append(acts.append)
    cluster.change(everything("admin") + allow("ann", "write", "topic", "mine"))
    cluster.run("ann", publish("theirs"))
    assert acts == []

    cluster.set_mode(Mode.AUDIT)
    cluster.run("ann", publish("mine"))
    assert [(act.caller.user, act.request) for act in acts] == [("admin", "RULES_MODE")]
    cluster.run("ann", publish("theirs"))
    assert acts[-1][:4] == (
        Caller("ann", HOST),
        "PRODUCE",
        ("write", "topic", "theirs"),
        AccessResult.WOULD_REFUSE,
    )

    cluster.set_mode(Mode.ENFORCE)
    cluster.run("ann", publish("mine"))
    with pytest.raises(Forbidden):
        cluster.run("ann", publish("theirs"))
    with pytest.raises(Refused, match="--audit"):
        cluster.set_mode(Mode.OFF)
    cluster.set_mode(Mode.AUDIT)
    assert (acts[-1].outcome, acts[-1].detail) == (AccessResult.DONE, "mode=audit")
    cluster.run("ann", publish("theirs"))


def test_the_batches_of_one_request_are_judged_one_by_one_and_by_their_logs(cluster):
    cluster.enforce(allow("ann", "write", "topic", "mine"))
    mine, theirs = log_of(cluster, "mine"), log_of(cluster, "theirs")
    items = [[theirs, "mine", 0], [mine, "theirs", 0], [theirs, "mine", 0]]
    parts = [batch(b"1", b"1"), batch(b"2"), batch(b"3", b"3")]
    (results,) = cluster.run("ann", lambda e: send(e.cluster, Api.PRODUCE, [items], parts)).fields
    assert [result[0] == 0 for result in results] == [False, True, False]
    assert isinstance(error_from_reply(results[0][0], results[0][1:]), Forbidden)
    ends = [cluster.shards[0].env.partitions[log].high_watermark for log in (mine, theirs)]
    assert ends == [1, 0]


def test_a_message_for_later_needs_the_right_to_its_own_topic(cluster):
    cluster.enforce(
        allow("ann", "write", "topic", "mine") + allow("ann", "read", "topic", "theirs")
    )
    cluster.run("ann", publish("mine", delay="1h"))
    with pytest.raises(Forbidden):
        cluster.run("ann", publish("theirs", delay="1h"))


def test_only_gateways_name_users_and_the_keys_of_all_nodes_gateways_are_trusted():
    with keyed(nodes=2) as cluster:
        cluster.topics("mine", "theirs", partitions=1)
        cluster.enforce(allow("ann", "read", "topic", "mine"))

        def seen(key, named):
            async def ask(_):
                names = []
                for node in cluster.world.bootstrap.split(","):
                    client = ClusterClient([node], caller=named and Caller(named))
                    await client.connect(client.deadline(10))
                    names.append(sorted(n for n in client.metadata.topics if n[0] != "_"))
                    await client.close()
                return names

            return cluster.run(key, ask)

        assert seen("gateway-2", None) == [["mine", "theirs"]] * 2
        assert seen("gateway-2", "ann") == [["mine"]] * 2
        assert seen("gateway-9", None) == [[]] * 2
        for key in ("ann", "admin"):
            with pytest.raises(Forbidden, match="no gateway's"):
                seen(key, "admin")


def test_a_connection_is_not_continued_with_another_key():
    cluster = Cluster(1)
    cluster.registered()
    client = Client(cluster, cluster.elect(), greet=False)
    for number, user, api, fields in (
        (1, "admin", Api.HELLO, hello().to_fields()),
        (2, "ann", Api.STATUS, []),
    ):
        message = encode_request(api, fields, correlation=number, ms_left=1_000)
        proof = str(KeyOwner(user, f"key-of-{user}", HOST))
        client.host.alive.client_api.handle(client.listener, client.origin, message, proof)
    cluster.settle()
    reply = client.reply(2)
    assert isinstance(error_from_reply(reply.code, reply.fields), NotReady)


def test_a_batch_cannot_enter_the_transaction_of_another_user(cluster):
    rules = allow("*", "write", "topic", "mine") + allow("ann", "write", "transactional_id", "ann")
    cluster.enforce(rules + allow("bob", "write", "transactional_id", "bob"))
    log = log_of(cluster, "mine")

    async def stay_open(engine):
        async with (
            engine.producer(transactional_id="ann") as producer,
            producer.transaction() as open_,
        ):
            await open_.send("mine", "x")
            await producer.flush()
            await asyncio.sleep(10)

    owner = cluster.start("ann", stay_open)
    cluster.sleep(4)
    assert not owner.done(), owner.result()
    partition = cluster.shards[0].env.partitions[log]
    ((producer, (epoch, _)),) = partition.state.producers.open_transactions.items()

    forged = encode_batch(
        [(0, None, b"y", [])],
        producer_id=producer,
        producer_epoch=epoch,
        base_sequence=1,
        attributes=TRANSACTIONAL_BIT,
    )
    for name in ("bob", None):
        fields = [[[log]], 2, name]
        reply = cluster.run("bob", lambda e, f=fields: send(e.cluster, Api.PRODUCE, f, [forged]))
        assert reply.fields[0][0][0] != 0
    cluster.finish(owner)
    assert partition.high_watermark == 2, "its record and the marker"


async def read_alone(engine):
    async with engine.subscribe("mine") as subscriber:
        async for _ in subscriber:
            pass


async def read_in_group(engine):
    async with engine.subscribe("mine", group="g") as subscriber:
        async for _ in subscriber:
            pass


async def read_queue(engine):
    async with engine.persistent_subscription("mine", "q") as queue:
        async for _ in queue:
            pass


@pytest.mark.parametrize(
    ("read", "kind"),
    [
        (read_alone, "topic"),
        (read_in_group, "topic"),
        (read_in_group, "group"),
        (read_queue, "topic"),
        (read_queue, "queue"),
    ],
)
def test_a_withdrawn_right_ends_a_waiting_reader_at_once(cluster, read, kind):
    rules = {
        kind: allow("ann", "read", kind, name)
        for kind, name in (("topic", "mine"), ("group", "g"), ("queue", "q"))
    }
    cluster.enforce([rule for some in rules.values() for rule in some])
    reader = cluster.start("ann", read)
    cluster.sleep(4)
    assert not reader.done()
    cluster.change(removed=rules[kind])
    with pytest.raises(Forbidden):
        cluster.finish(reader, timeout=1)


def test_a_producer_loses_nothing_when_its_right_comes_back(cluster):
    writing = allow("ann", "write", "topic", "mine")
    cluster.enforce(writing + allow("ann", "write", "topic", "theirs"))

    async def write(engine):
        first = await engine.publish("mine", "first")
        await asyncio.sleep(2)
        assert await engine.list_topics() == ["theirs"]
        await engine.publish("theirs", "meanwhile")
        with pytest.raises(Forbidden):
            await engine.publish("mine", "refused")
        await asyncio.sleep(2)
        assert await engine.list_topics() == ["mine", "theirs"]
        return [first.offset, (await engine.publish("mine", "second")).offset]

    writer = cluster.start("ann", write)
    cluster.sleep(1)
    cluster.change(removed=writing)
    cluster.sleep(2)
    cluster.change(writing)
    assert cluster.finish(writer) == [0, 1]


def test_the_pattern_of_a_member_follows_its_users_rights(cluster):
    cluster.enforce(allow("ann", "read", "group", "g") + allow("ann", "read", "topic", "mine"))
    got = []

    async def read(engine):
        async with engine.subscribe("*", group="g", start="earliest") as subscriber:
            async for message in subscriber:
                got.append(message.topic)  # noqa: PERF401 - it never ends

    for topic in ("mine", "theirs"):
        cluster.run("admin", publish(topic))
    reader = cluster.start("ann", read)
    cluster.sleep(4)
    assert got == ["mine"]
    cluster.change(allow("ann", "read", "topic", "theirs"))
    cluster.sleep(2)
    assert not reader.done(), reader.result()
    assert got == ["mine", "theirs"]


def test_dead_letters_need_no_rule_for_their_transaction(cluster):
    cluster.run("admin", publish("mine"))
    rules = allow("ann", "read", "topic", "mine") + allow("ann", "read", "queue", "q")
    cluster.enforce(rules + allow("ann", "write", "topic", "theirs"))

    async def fail(engine):
        options = {"start": "earliest", "max_deliveries": 1, "dead_letter": "theirs"}
        async with engine.persistent_subscription("mine", "q", **options) as queue:
            await (await anext(aiter(queue))).nack()
            await asyncio.sleep(5)

    cluster.run("ann", fail)
    assert len(cluster.run("admin", lambda engine: engine.history("theirs", 5))) == 1


def test_an_event_store_needs_only_its_topic(cluster):
    cluster.enforce(allow("ann", "create read write", "topic", "events"))

    async def append(engine):
        store = EventStore(engine, "events", partitions=4)
        await store.append_many({f"s{n}": Event("Made", {}) for n in range(8)})
        await asyncio.sleep(60)  # the engine releases its transactional id when it closes
        return len(await store.load("s7"))

    appending = cluster.start("ann", append)
    cluster.sleep(30)
    assert cluster.run("admin", lambda engine: engine.list_transactions())
    assert cluster.finish(appending) == 1
    assert cluster.run("admin", lambda engine: engine.list_transactions()) == []


def test_a_gateways_copy_follows_the_rules(cluster):
    many = [allow("ann", "read", "topic", f"t{n}")[0] for n in range(500)]
    cluster.enforce(many)

    async def follow(engine):
        copy = AclCache(engine.cluster)
        await copy.ready(engine.deadline(None))
        first = set(copy.acls.rules)
        await asyncio.sleep(3)
        await copy.refresh(engine.deadline(None))
        return first - set(copy.acls.rules), copy.acls.mode, copy.has_keys

    gateway = cluster.start("gateway-1", follow)
    cluster.sleep(1)
    cluster.change(removed=many[:2])
    assert cluster.finish(gateway) == (set(many[:2]), Mode.ENFORCE, True)


def test_the_operator_repairs_a_cluster_whose_last_administrators_key_was_withdrawn(cluster):
    cluster.enforce()
    with pytest.raises(Refused, match="no administrator"):
        cluster.change(removed=everything("admin"))
    cluster.keys = {"ann"}
    assert "no key of an administrator" in cluster.shards[0].damaged[0]["why"]
    cluster.change(allow("ann", "alter", "cluster"), user="operator")
    assert cluster.shards[0].damaged == []


def test_a_withdrawn_right_ends_even_before_the_gate_is_notified_of_the_change(monkeypatch):
    right = HandlerRegistry.register

    def register(parts, **hooks):
        if not isinstance(getattr(hooks.get("on_metadata"), "__self__", None), Authorization):
            right(parts, **hooks)

    monkeypatch.setattr(HandlerRegistry, "register", register)
    with keyed(nodes=1) as cluster:
        cluster.topics("mine", partitions=1)
        rules = allow("ann", "write", "topic", "mine")
        cluster.enforce(rules + allow("ann", "describe", "topic", "mine"))
        cluster.run("ann", publish("mine"))
        cluster.change(removed=rules)
        with pytest.raises(Forbidden):
            cluster.run("ann", publish("mine"))


def test_a_user_who_may_not_create_topics_learns_only_of_those_that_it_sees(cluster):
    cluster.enforce(allow("ann", "describe", "topic", "mine"))
    for topic, error in (("mine", TopicExists), ("theirs", Forbidden), ("new", Forbidden)):
        with pytest.raises(error):
            cluster.run("ann", lambda engine, topic=topic: engine.create_topic(topic))
