"""ACLs judge a topic by its name, so a request must not reach another topic through a log id."""

from __future__ import annotations

from msgspec.structs import replace

from aegis_cluster.broker.acl.permissions import DECLARED
from aegis_cluster.errors import AegisError, NotReady, TopicNotFound
from aegis_cluster.wire.messages import tasks
from aegis_cluster.wire.protocol import convert
from tests.security.acl import native
from tests.security.acl.world import keyed

TASK_REQUESTS = {kind.api: kind for kind in DECLARED if issubclass(kind, tasks.TaskRequest)}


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
