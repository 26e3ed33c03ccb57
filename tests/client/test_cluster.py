"""A client keeps its newest metadata, and reports no outcome as certain that is not."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.client.connection.cluster import NODE_REPLY_S
from aegis_cluster.client.connection.coordinators import commit_positions
from aegis_cluster.errors import (
    AegisError,
    GroupNotFound,
    MemberFenced,
    NoOpenTransaction,
    OutcomeUnknown,
    SubscriptionNotFound,
    Throttled,
)
from aegis_cluster.ids import LogId, TopicPartition
from aegis_cluster.wire.protocol import Api
from tests.client.fake_node import FakeNode, fake_node, run, topic_info, until

if TYPE_CHECKING:
    from aegis_cluster.wire.protocol import Request


def test_outdated_metadata_do_not_make_a_topic_look_deleted() -> None:
    async def test() -> None:
        async with fake_node(topic_info("t"), topic_info("u", first_log=5)) as node:
            gate, index = asyncio.Event(), 1

            async def metadata(request: Request) -> Any:
                fields = FakeNode.metadata(node, request)
                fields[1] = index
                if request.fields[1] == ["t"] and not gate.is_set():
                    await gate.wait()
                return fields

            async with StreamingEngine.connect(node.endpoint, request_timeout=5) as engine:
                engine.cluster.metadata.topics.clear()
                node.answers[Api.METADATA] = metadata
                late = asyncio.create_task(engine.offsets("t"))
                await until(lambda: node.requests[-1].fields[1:2] == [["t"]])
                index = 2
                await engine.offsets("u")
                gate.set()
                assert set(await late) == {0}

    run(test())


@pytest.mark.parametrize("api", [Api.METADATA, Api.CREATE_TOPIC])
def test_a_throttled_request_is_retried(api: Api) -> None:
    async def test() -> None:
        async with fake_node(topic_info("t")) as node:
            honest, asked = node.answers[api], 0

            def busy_at_first(request: Request) -> Any:
                nonlocal asked
                asked += 1
                if asked < 3:
                    raise Throttled("Too many requests wait here.")
                return honest(request)

            async with StreamingEngine.connect(node.endpoint, request_timeout=5) as engine:
                node.answers[api] = busy_at_first
                await engine.create_topic("t")
                assert await engine.list_topics() == ["t"]

    run(test())


@pytest.mark.parametrize("what", ["group", "subscription"])
def test_a_retried_deletion_that_finds_nothing_succeeds(what: str) -> None:
    """The first try deleted it, and only the answer was lost."""
    internal = [topic_info(name, first_log=9) for name in ("__groups", "__subscriptions")]

    async def test() -> None:
        async with fake_node(topic_info("t"), *internal) as node:
            errors: list[AegisError] = []

            def gone(_: Request) -> Any:
                raise errors.pop(0)

            node.answers[Api.GROUP_DELETE] = node.answers[Api.SUBSCRIPTION_DELETE] = gone
            async with StreamingEngine.connect(node.endpoint, request_timeout=5) as engine:
                kind = GroupNotFound if what == "group" else SubscriptionNotFound
                single = (
                    engine.group("g")
                    if what == "group"
                    else engine.persistent_subscription("t", "s")
                )
                errors += [OutcomeUnknown("Leadership was lost."), kind("There is none.")]
                await single.delete()
                errors += [kind("There is none.")]
                with pytest.raises(kind):
                    await single.delete()

    run(test())


@pytest.mark.parametrize("lost", [False, True])
def test_a_refused_commit_is_unknown_after_a_lost_answer(lost: bool) -> None:
    async def test() -> None:
        async with fake_node(topic_info("t"), topic_info("__groups", first_log=9)) as node:
            errors: list[AegisError] = [OutcomeUnknown("Leadership was lost.")] if lost else []
            errors += [MemberFenced("No member any more.")]

            def refuse(_: Request) -> Any:
                raise errors.pop(0)

            node.answers[Api.GROUP_COMMIT] = refuse
            async with StreamingEngine.connect(node.endpoint, request_timeout=5) as engine:
                place = TopicPartition("t", 0)
                positions, logs = {place: 1}, {place: LogId(1)}
                with pytest.raises(OutcomeUnknown if lost else MemberFenced, match="No member"):
                    await commit_positions(
                        engine.cluster, "g", positions, logs, engine.deadline(5), member="m"
                    )

    run(test())


def test_listing_and_describing_create_no_internal_topics() -> None:
    async def test() -> None:
        async with fake_node(topic_info("t")) as node:
            async with StreamingEngine.connect(node.endpoint, request_timeout=5) as engine:
                assert await engine.list_groups() == []
                assert await engine.list_subscriptions() == []
                assert await engine.list_transactions() == []
                with pytest.raises(GroupNotFound):
                    await engine.group("g").describe()
                with pytest.raises(NoOpenTransaction):
                    await engine.describe_transaction("id")
                with pytest.raises(SubscriptionNotFound):
                    await engine.persistent_subscription("t", "s").describe()
            assert not node.count(Api.INTERNAL_TOPIC)

    run(test())


def test_a_deletion_is_not_repeated_after_the_topic_was_created_again() -> None:
    async def test() -> None:
        async with fake_node(topic_info("t")) as node:

            def lost(_: Request) -> Any:
                node.topics["t"] = topic_info("t", first_log=9)  # another client creates it
                raise OutcomeUnknown("Leadership was lost.")

            node.answers[Api.DELETE_TOPIC] = lost
            async with StreamingEngine.connect(node.endpoint, request_timeout=5) as engine:
                with pytest.raises(OutcomeUnknown, match="created the topic again"):
                    await engine.delete_topic("t")
            assert node.count(Api.DELETE_TOPIC) == 1

    run(test())


def test_metadata_come_from_the_next_node_if_the_first_does_not_answer() -> None:
    """A node that is starting or stopped keeps its connection, so the client asks it first."""

    async def test() -> None:
        async with fake_node(topic_info("t")) as mute, fake_node(topic_info("t")) as other:
            both = f"{mute.endpoint},{other.endpoint}"
            async with StreamingEngine.connect(both, request_timeout=30) as engine:
                mute.answers[Api.METADATA] = lambda _: None
                begun, asked = engine.cluster.now(), len(mute.requests)
                await engine.cluster.refresh(["t"], begun + 30)
                assert engine.cluster.now() - begun < NODE_REPLY_S, (
                    "the client gives up on the first node before that"
                )
                assert len(mute.requests) > asked

    run(test())
