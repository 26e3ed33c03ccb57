"""A change costs as much as the change, and the lists of an administrator are worked off together.

Cost is counted in the lines that the program runs, and in the syncs that a request waits for.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import contextmanager

import pytest

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages import topics as messages
from aegis_cluster.kafka.messages.groups import DeleteGroupsRequest, DescribeGroupsRequest
from tests.kafka.requests import batch, create, metadata, produce, produced
from tests.places import run_simulated

COUNT = 40
NAMES = [f"t-{number}" for number in range(COUNT)]


@contextmanager
def counting_lines():
    """Count the lines that nodes, gateways and clients run, without those of the simulator."""
    lines, before = [0], sys.gettrace()

    def line(frame, event, argument):
        lines[0] += 1
        return line

    def call(frame, event, argument):
        name = frame.f_code.co_filename
        return line if "/aegis_cluster/" in name and "/testing/" not in name else None

    sys.settrace(call)
    try:
        yield lines
    finally:
        sys.settrace(before)


def creating(names, partitions=1):
    topics = [messages.CreatableTopic(name, partitions, -1) for name in names]
    return messages.CreateTopicsRequest(topics, 30_000)


def extending(names):
    rows = [messages.CreatePartitionsTopic(name, 2, None) for name in names]
    return messages.CreatePartitionsRequest(rows, 30_000)


def altering(names):
    steps = [messages.IncrementalAlterableConfig("retention.ms", 0, "1000000")]
    rows = [messages.IncrementalAlterConfigsResource(2, name, steps) for name in names]
    return messages.IncrementalAlterConfigsRequest(rows)


def describing(names):
    return messages.DescribeConfigsRequest([messages.DescribeConfigsResource(2, n) for n in names])


def deleting(names):
    return messages.DeleteTopicsRequest([messages.DeleteTopicState(name) for name in names])


def results_of(response):
    return next(
        filter(
            None,
            (
                getattr(response, name, None)
                for name in ("topics", "results", "responses", "groups")
            ),
        )
    )


@pytest.mark.simulation
def test_changes_cost_the_same_beside_many_topics(broker, wire):
    def cost(name):
        with counting_lines() as lines:
            for request in (creating, extending, altering, describing):
                assert not results_of(wire.ask(request([name])))[0].error_code
                assert not produced(wire.ask(produce("steady", batch(b"1")))).error_code
            assert not wire.ask(metadata(name)).topics[0].error_code
            assert not results_of(wire.ask(deleting([name])))[0].error_code
            broker.engine.create_topic(f"{name}-ours")
            broker.engine.delete_topic(f"{name}-ours")
            broker.call(broker.engine._inner.cluster.refresh, None, float("inf"))
        return lines[0]

    def least_cost(prefix):
        """The least of a few, because the regular jobs fall into some."""
        broker.call(asyncio.sleep, 5)
        return min(cost(f"{prefix}-{number}") for number in range(4))

    wire.ask(create("steady"))
    few = least_cost("early")
    many = creating([f"other-{number}" for number in range(500)], partitions=2)
    assert not any(result.error_code for result in wire.ask(many).topics)
    assert least_cost("late") < 1.2 * few


def test_the_items_of_a_list_do_not_wait_for_each_other(broker, wire):
    def took_s(request):
        began = broker.world.now
        assert len(results_of(wire.ask(request))) in (1, COUNT)
        return broker.world.now - began

    wire.ask(DescribeGroupsRequest(["first"]))
    for request in (
        creating,
        extending,
        altering,
        describing,
        deleting,
        DescribeGroupsRequest,
        DeleteGroupsRequest,
    ):
        alone_s = took_s(request(["alone"]))
        assert took_s(request(NAMES)) < COUNT / 2 * alone_s, request
    assert broker.engine.list_topics() == []


def test_each_topic_of_a_list_gets_its_own_answer(broker, wire):
    wire.ask(create("old"))
    results = wire.ask(creating(["a", "old", "twice", "b/", "twice", "c"])).topics
    assert [(result.name, result.error_code) for result in results] == [
        ("a", ErrorCode.NONE),
        ("old", ErrorCode.TOPIC_ALREADY_EXISTS),
        ("twice", ErrorCode.INVALID_REQUEST),
        ("b/", ErrorCode.INVALID_TOPIC_EXCEPTION),
        ("c", ErrorCode.NONE),
    ]
    assert len({results[0].topic_id, results[-1].topic_id, bytes(16)}) == 3
    for request in (extending, altering):
        codes = {row.error_code for row in results_of(wire.ask(request(["a", "a"])))}
        assert codes == {ErrorCode.INVALID_REQUEST}
    codes = [row.error_code for row in wire.ask(deleting(["a", "none", "c"])).responses]
    assert codes == [ErrorCode.NONE, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.NONE]
    assert broker.engine.list_topics() == ["old"]


def test_work_that_is_done_together_is_bounded_keeps_its_order_and_ends_at_a_failure():
    running, most = set(), [0]

    async def work(number):
        running.add(number)
        most[0] = max(most[0], len(running))
        try:
            await asyncio.sleep(10 - number)
            return 1 / number
        finally:
            running.remove(number)

    async def main():
        assert await map_concurrently(work, [1, 2, 4, 8, 5], 3) == [1, 0.5, 0.25, 0.125, 0.2]
        with pytest.raises(ZeroDivisionError):
            await map_concurrently(work, [0, -50])
        assert (running, most) == (set(), [3])

    run_simulated(main())
