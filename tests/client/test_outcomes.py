"""A call whose tries failed in different ways raises the error that says what is certain.

A refusal means that the call certainly had no effect. After an unanswered try it is raised only if
the node recognizes repeats of the same call.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.client.connection.coordinators import commit_positions, delete_group
from aegis_cluster.client.publish import transaction_calls
from aegis_cluster.client.publish.transaction_calls import ProducerIdAndEpoch
from aegis_cluster.client.subscriptions.calls import SubscriptionCalls
from aegis_cluster.errors import (
    AegisError,
    GroupNotEmpty,
    InvalidTopic,
    MemberFenced,
    NoOpenTransaction,
    NotReady,
    OutcomeUnknown,
    ProducerFenced,
    RequestTimeout,
    SubscriptionNotFound,
    TopicExists,
    WrongExpectedVersion,
)
from aegis_cluster.event import append_group
from aegis_cluster.event.append_queue import AppendQueue
from aegis_cluster.event.link import EventStoreClient
from aegis_cluster.ids import LogId, TopicPartition
from aegis_cluster.wire.messages.events import StreamAppend
from aegis_cluster.wire.messages.subscriptions import SettleMessages
from aegis_cluster.wire.protocol import Api
from tests.client.fake_node import fake_node, run, topic_info

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from aegis_cluster.wire.protocol import Request

LOST, BUSY = OutcomeUnknown("Leadership was lost."), NotReady("It has just started.")
WHO: Final = ProducerIdAndEpoch(7, 1)  # type: ignore[arg-type]
FAR: Final = 60.0


class Write(NamedTuple):
    """A call that writes. refused: the error that the node answers. knows_repeats: whether this
    error is certain after an unanswered try, too."""

    api: Api
    do: Callable[[StreamingEngine, float], Awaitable[Any]]
    refused: type[AegisError]
    knows_repeats: bool = False


def commit(engine: StreamingEngine, deadline: float) -> Awaitable[None]:
    place = TopicPartition("t", 0)
    positions, logs = {place: 1}, {place: LogId(1)}
    return commit_positions(engine.cluster, "g", positions, logs, deadline, member="m")


def create(engine: StreamingEngine, deadline: float) -> Awaitable[None]:
    return engine.cluster.create_topic(
        "new", partitions=1, replicas=1, settings=[], deadline=deadline
    )


def append(engine: StreamingEngine, deadline: float) -> Awaitable[Any]:
    write = append_group.Write(0, StreamAppend("s", 0, bytes(16)), [(0, b"s", b"", [])], 1)
    queue = AppendQueue(engine.session, EventStoreClient(engine.cluster, "t"))
    return queue.append([write], (), 0, deadline)


WRITES: Final = {
    "positions": Write(Api.GROUP_COMMIT, commit, MemberFenced),
    "a group's end": Write(
        Api.GROUP_DELETE, lambda e, until: delete_group(e.cluster, "g", until), GroupNotEmpty
    ),
    "a new topic": Write(Api.CREATE_TOPIC, create, TopicExists),
    "a topic's end": Write(
        Api.DELETE_TOPIC, lambda e, until: e.cluster.delete_topic("t", until), InvalidTopic
    ),
    "a transaction's end": Write(
        Api.TRANSACTION_END,
        lambda e, until: transaction_calls.end(
            e.cluster, "id", WHO, committed=True, deadline=until
        ),
        ProducerFenced,
    ),
    "an operator's abort": Write(
        Api.TRANSACTION_ABORT,
        lambda e, until: transaction_calls.abort(e.cluster, "id", until),
        NoOpenTransaction,
    ),
    "events": Write(Api.EVENT_APPEND, append, WrongExpectedVersion, True),
    "acknowledgements": Write(
        Api.SUBSCRIPTION_SETTLE,
        lambda e, until: SubscriptionCalls(e.cluster, "t", "s").ask(
            SettleMessages("t", "s", "token", "consumer", 1, ()), until
        ),
        SubscriptionNotFound,
        True,  # the deletion of the subscription included what was settled
    ),
}


def reported(write: Write, tries: list[AegisError]) -> type[BaseException]:
    """The error that the caller gets if these tries fail and then the deadline passes."""
    found: list[type[BaseException]] = []

    async def test() -> None:
        names = ("t", "__groups", "__transactions", "__subscriptions")
        topics = [topic_info(name, first_log=9 * n + 1) for n, name in enumerate(names)]
        async with fake_node(*topics) as node:
            left = list(tries)

            def fail(_: Request) -> Any:
                error = left.pop(0)
                raise error if left else type(error)(error.message, retry_after_ms=1_000 * FAR)

            node.answers[Api.TRANSACTION_DESCRIBE] = lambda _: [*WHO, 1, 0, 0, "", [], [], 1]
            node.answers[write.api] = fail
            async with StreamingEngine.connect(node.endpoint, request_timeout=FAR) as engine:
                await engine.cluster.refresh(list(names), engine.deadline(FAR))
                with pytest.raises(AegisError) as raised:
                    await write.do(engine, engine.deadline(FAR))
                found.append(raised.type)

    run(test())
    return found[0]


@pytest.mark.parametrize("name", WRITES)
def test_a_refusal_is_raised_only_if_the_call_certainly_had_no_effect(name: str) -> None:
    write = WRITES[name]
    refusal = write.refused("It is refused.")
    after_lost = write.refused if write.knows_repeats else OutcomeUnknown
    assert reported(write, [refusal]) is reported(write, [BUSY, refusal]) is write.refused
    for order in ([LOST], [LOST, BUSY], [BUSY, LOST]):
        assert reported(write, [*order, refusal]) is after_lost, order


@pytest.mark.parametrize("name", WRITES)
def test_a_timeout_is_raised_only_if_every_try_was_refused(name: str) -> None:
    write = WRITES[name]
    assert reported(write, [BUSY, BUSY]) is RequestTimeout
    for order in ([LOST, BUSY], [BUSY, LOST]):
        assert reported(write, order) is OutcomeUnknown, order
