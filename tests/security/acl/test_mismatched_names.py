"""ACLs judge a topic by its name, so a request must not reach another topic through a log id."""

from __future__ import annotations

from collections import Counter

import msgspec
import pytest
from msgspec.structs import replace

from aegis_cluster.broker.acl.permissions import REQUEST_PERMISSIONS
from aegis_cluster.client.connection.link import Link
from aegis_cluster.errors import AegisError, NotReady, TopicNotFound
from aegis_cluster.wire.messages import records, tasks
from aegis_cluster.wire.protocol import Api, convert
from tests.engine.test_tasks import working
from tests.planted import assert_found, fails
from tests.security.acl import native
from tests.security.acl.cluster import deny, everything, keyed

TASK_REQUESTS = {
    kind.api: kind for kind in REQUEST_PERMISSIONS if issubclass(kind, tasks.TaskRequest)
}


async def prepare(engine):
    log = await native.prepare(engine)
    await engine.create_topic("secret", partitions=1)
    await engine.enqueue("t", "a task")
    return log, engine.cluster.metadata.topic("secret").partitions[0].log_id


async def error_of(engine, request, parts=()):
    deadline = engine.deadline(None)
    link = engine.cluster.link(await engine.cluster.controller_endpoint(deadline))
    await link.ready(deadline)
    try:
        await link.request(request.api, list(request), parts, deadline=deadline)
    except AegisError as error:
        return error
    return None


def test_a_request_about_tasks_is_refused_if_its_log_is_that_of_another_topic():
    async def check(engine):
        log, secret = await prepare(engine)
        checked = set()
        for case in native.cases(log):
            api, fields, parts = case.request
            if api in TASK_REQUESTS:
                request = convert(TASK_REQUESTS[api], fields)
                matching = await error_of(engine, replace(request, log=log), parts)
                assert not isinstance(matching, TopicNotFound), api
                mismatched = await error_of(engine, replace(request, log=secret), parts)
                assert isinstance(mismatched, TopicNotFound), api
                checked.add(api)
        return checked

    with keyed(nodes=1) as cluster:
        assert cluster.run("admin", check) == TASK_REQUESTS.keys()


def test_a_task_is_refused_if_its_position_is_in_another_topic():
    async def check(engine):
        log, secret = await prepare(engine)
        table = ("t", "", log)
        key = tasks.key_at(secret, 0)
        requests = (
            tasks.EndTask(*table, key, "cancelled"),
            tasks.CancelTasks(*table, (key,)),
            convert(tasks.ResolveTask, [*table, [secret, 0], 1, False, False, None, b"", 2]),
        )
        return secret, [await error_of(engine, request) for request in requests]

    with keyed(nodes=1) as cluster:
        secret, errors = cluster.run("admin", check)
    for error in errors:
        assert isinstance(error, NotReady)
        assert f"No partition of t has log {secret}" in str(error)


# ---- generated requests

CONTENT = "of the denied topic"
VARIANTS_MAX = 8
"""For each API. A variant may use up the number of its original, which is then repeated."""


async def use_messages(engine, topic, payload):
    await engine.publish(topic, payload)
    await engine.publish(topic, payload, delay="1h")
    async with (
        engine.producer(transactional_id="x") as producer,
        producer.transaction() as transaction,
    ):
        await transaction.send(topic, payload)
    async with engine.subscribe(topic, group="readers", start="earliest") as subscriber:
        await (await anext(aiter(subscriber))).ack()
        await subscriber.commit()


async def use_tasks(engine, topic, payload):
    async def handle(job):
        await job.progress(payload)
        if job.key == "fails":
            raise ValueError(payload)
        return payload

    async with working(engine, topic, handle, max_deliveries=1):
        for key in ("succeeds", "fails"):
            await (await engine.enqueue(topic, payload, key=key, id=key)).wait()
    await engine.persistent_subscription(topic, "workers").parked()
    await engine.list_tasks(topic, "succeeded")
    await (await engine.enqueue(topic, payload)).cancel()


async def state_of_denied(engine):
    return (
        [message.offset for message in await engine.history("denied", 100)],
        [message.id for message in await engine.list_delayed("denied")],
        await engine.list_tasks("denied"),
        await engine.persistent_subscription("denied", "workers").lag(),
    )


def variants(fields, others):
    """Yield copies of nested fields, each with one value replaced as `others` says."""
    if isinstance(fields, list):
        for at, field in enumerate(fields):
            for variant in variants(field, others):
                yield [*fields[:at], variant, *fields[at + 1 :]]
    elif isinstance(fields, int | str) and fields in others:
        yield others[fields]


def with_variants(use):
    """Let a user work with a topic, and send variants ahead of each request in which either a
    name or a log is that of a denied topic. Their tokens and numbers are valid, so they reach the
    handlers' own guards. Returns the APIs of the variants."""
    send = Link.send
    varied = Counter()
    replies = []

    async def create(engine):
        await native.prepare(engine)  # later log ids are unlike the other numbers in requests
        for topic in ("allowed", "denied"):
            await engine.create_topic(topic, partitions=1)
        await use_tasks(engine, "denied", CONTENT)
        await engine.enqueue("denied", CONTENT)
        topics = engine.cluster.metadata.topics
        allowed, denied = (topics[name].partitions[0].log_id for name in ("allowed", "denied"))
        return {
            "allowed": "denied",
            allowed: denied,
            tasks.key_at(allowed, 0): tasks.key_at(denied, 0),
        }

    def send_variants(link, api, fields, parts=(), *, deadline, done):
        fields = list(fields)
        for variant in variants(msgspec.msgpack.decode(msgspec.msgpack.encode(fields)), others):
            varied[api] += 1
            if varied[api] <= VARIANTS_MAX:
                send(link, api, variant, parts, deadline=deadline, done=replies.append)
        return send(link, api, fields, parts, deadline=deadline, done=done)

    with keyed(nodes=1) as cluster:
        others = cluster.run("admin", create)
        cluster.enforce([*everything("ann"), *deny("ann", "all", "topic", "denied")])
        cluster.sleep(3)
        before = cluster.run("admin", state_of_denied)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Link, "send", send_variants)
            cluster.finish(
                cluster.start("ann", lambda engine: use(engine, "allowed", "of ann")), 60
            )
        assert cluster.run("admin", state_of_denied) == before
        assert cluster.world.nodes[0].ends == []
    for reply in replies:
        is_error = isinstance(reply, AegisError)
        assert CONTENT not in str(reply if is_error else [reply.fields, *map(bytes, reply.parts)])
    return varied.keys()


@pytest.mark.slow
@pytest.mark.usefixtures("quiet")
@pytest.mark.parametrize(
    ("use", "apis"),
    [
        (use_messages, "PRODUCE FETCH GROUP_COMMIT TRANSACTION_JOIN"),
        (use_tasks, "TASK_ENQUEUE TASK_OUTCOMES TASK_PROGRESS SUBSCRIPTION_REPORT"),
    ],
)
def test_no_request_reads_or_changes_a_denied_topic_by_its_other_identifier(use, apis):
    assert with_variants(use) >= {Api[name] for name in apis.split()}


@pytest.mark.slow
@pytest.mark.usefixtures("quiet")
def test_a_write_that_is_judged_by_its_name_is_found():
    def mistake(patch):
        needs = REQUEST_PERMISSIONS[records.Produce]
        by_name = needs.each[0]._replace(names=lambda batch: [batch.topic])
        patch.setitem(REQUEST_PERMISSIONS, records.Produce, needs._replace(each=(by_name,)))

    assert_found(mistake, fails(lambda: with_variants(use_messages)))
