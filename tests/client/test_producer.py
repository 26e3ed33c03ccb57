"""Every record that a producer accepts gets an outcome, even if its producer or topic is gone."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import Message, ProducerConfig, StreamingEngine
from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.client.connection import cluster as cluster_module
from aegis_cluster.client.publish import sender
from aegis_cluster.client.publish.accumulator import Accumulator
from aegis_cluster.client.publish.batches import ProducerOptions
from aegis_cluster.client.publish.columns import Columns
from aegis_cluster.errors import Misuse, OutcomeUnknown, RequestTimeout, TopicNotFound
from aegis_cluster.ids import LogId, Member, NodeId
from aegis_cluster.wire.codes import Code
from aegis_cluster.wire.descriptions import NodeInfo, PartitionInfo, node_to_fields
from aegis_cluster.wire.protocol import Api
from tests.client.fake_node import FakeNode, fake_node, mute, no_leader, run, topic_info, until

if TYPE_CHECKING:
    from aegis_cluster.wire.batch import Row
    from aegis_cluster.wire.protocol import Request


def test_closing_refuses_a_message_that_waits_for_buffer_space() -> None:
    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            node.answers[Api.PRODUCE] = mute
            cluster, info = engine.cluster, topic_info()
            producer = Accumulator(cluster, ProducerOptions(buffer_bytes=1_000))
            await producer.sender.start(cluster.deadline(5))
            row: Row = (1, None, b"x" * 900, [])
            first, _ = await producer.add(info, 0, row, cluster.deadline(30))
            waiting = asyncio.create_task(producer.add(info, 0, row, cluster.deadline(30)))
            await until(lambda: node.count(Api.PRODUCE) == 1)
            assert not waiting.done()
            await producer.close()
            with pytest.raises(OutcomeUnknown):
                await asyncio.wait_for(first.waiter(), 1)
            with pytest.raises(Misuse, match="closed"):
                await asyncio.wait_for(waiting, 1)

    run(test())


@pytest.mark.parametrize("ended", ["by its deadline", "by closing"])
def test_a_record_ends_although_its_topic_was_created_again(ended: str) -> None:
    """The record is not sent yet when the next one goes to the new topic."""

    async def test() -> None:
        old, new = topic_info(), topic_info(first_log=9)
        async with fake_node(old) as node, StreamingEngine.connect(node.endpoint) as engine:
            node.answers[Api.PRODUCE] = mute
            cluster = engine.cluster
            producer = Accumulator(cluster, ProducerOptions(linger_s=60))
            await producer.sender.start(cluster.deadline(5))
            row: Row = (1, None, b"x", [])
            await producer.add(old, 0, row, cluster.deadline(30))
            await until(lambda: node.count(Api.PRODUCE) == 1)
            lingers, _ = await producer.add(old, 0, row, cluster.deadline(0.2))
            await producer.add(new, 0, row, cluster.deadline(30))
            if ended == "by closing":
                await producer.close()
            with pytest.raises(RequestTimeout):
                await asyncio.wait_for(lingers.waiter(), 2)
            await producer.close()

    run(test())


def test_a_record_ends_although_its_topic_has_fewer_partitions_now() -> None:
    async def test() -> None:
        old = topic_info(partitions=2)
        async with fake_node(old) as node, StreamingEngine.connect(node.endpoint) as engine:
            node.answers[Api.PRODUCE] = no_leader
            node.topics["t"] = topic_info(first_log=9)
            cluster = engine.cluster
            producer = Accumulator(cluster, ProducerOptions())
            await producer.sender.start(cluster.deadline(5))
            row: Row = (1, None, b"x", [])
            waits, _ = await producer.add(old, 1, row, cluster.deadline(30))
            with pytest.raises(TopicNotFound):
                await asyncio.wait_for(waits.waiter(), 5)
            await producer.close()

    run(test())


def test_a_producer_that_only_sends_learns_of_new_partitions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cluster_module, "RENEW_S", 0.05)

    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
            engine.producer(ProducerConfig()) as producer,
        ):
            await (await producer.send("t", Message(payload=0)))
            node.topics["t"] = topic_info(partitions=2)
            found: set[Any] = set()
            async with asyncio.timeout(100):
                while found != {0, 1}:
                    for key in "abcdef":
                        pending = await producer.send("t", Message(key=key, payload=1))
                        found.add((await pending).partition)

    run(test())


def test_a_producer_that_looks_for_a_leader_learns_of_a_raised_message_limit() -> None:
    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
            engine.producer(ProducerConfig()) as producer,
        ):
            produce, node.answers[Api.PRODUCE] = node.answers[Api.PRODUCE], no_leader
            small = await producer.send("t", Message(payload=b"x"))
            node.topics["t"] = topic_info(max_message_bytes=10_000)
            known = engine.cluster.metadata.topics
            await until(lambda: known["t"].settings.max_message_bytes == 10_000)
            node.answers[Api.PRODUCE] = produce
            await small
            await (await producer.send("t", Message(payload=b"x" * 5_000)))

    run(test())


def test_unanswered_requests_do_not_block_later_messages() -> None:
    """The connection stays open, and the node has lost the requests."""

    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            node.answers[Api.PRODUCE] = mute
            for _ in range(3):
                with pytest.raises((OutcomeUnknown, RequestTimeout)):
                    await engine.publish("t", Message(payload=0), timeout=0.1)
            node.answers[Api.PRODUCE] = node.produce
            assert (await engine.publish("t", Message(payload=1), timeout=3)).offset == 0

    run(test())


def test_a_link_keeps_no_batches_whose_deadline_has_passed() -> None:
    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            await engine.publish("t", Message(payload=0))
            node.answers[Api.PRODUCE] = mute
            for _ in range(6):
                with pytest.raises((OutcomeUnknown, RequestTimeout)):
                    await engine.publish("t", Message(payload=0), timeout=0.05)
            assert sum(len(link._pending) for link in engine.cluster.links.values()) <= 2

    run(test())


def test_batches_grow_while_their_leader_is_busy() -> None:
    async def test() -> None:
        async with (
            fake_node(topic_info(max_message_bytes=1_000_000)) as node,
            StreamingEngine.connect(node.endpoint) as engine,
            engine.producer(linger="0ms") as producer,
        ):
            is_free = asyncio.Event()

            async def produce(request: Request) -> Any:
                await is_free.wait()
                return node.produce(request)

            node.answers[Api.PRODUCE] = produce
            for number in range(2_500):
                await producer.send("t", b"x" * 1_000)
                if number in (0, 1):
                    await until(lambda: node.count(Api.PRODUCE) == number + 1)  # noqa: B023
            is_free.set()
            await producer.flush()
            counts = [len(values) for batches in node.produced for _, values in batches]
            assert counts[:2] == [1, 1]
            assert counts[2] * 1_000 > 1_000_000

    run(test())


@pytest.mark.parametrize("time_ms", [-1, 2**63])
def test_an_invalid_time_is_refused_before_a_batch_is_started(time_ms: int) -> None:
    """Otherwise an empty batch would remain, and a flush would wait for it."""
    with pytest.raises(Misuse, match="time"):
        Columns(0, None, [b"a", b"b"], [], [1, time_ms])


def full(_: Request) -> list[Any]:
    return [[[int(Code.DISK_FULL), "The disk is full.", {}]]]


def nobody_leads(_: Request) -> list[Any]:
    return [[[int(Code.NOT_LEADER), "Ask another one.", {}]]]


@pytest.mark.parametrize(
    ("refusal", "said"), [(full, "disk is full"), (nobody_leads, "aegis explain partition t/0")]
)
def test_a_publish_that_times_out_says_why(refusal: Any, said: str) -> None:
    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            node.answers[Api.PRODUCE] = refusal
            with pytest.raises(RequestTimeout, match=said):
                await engine.publish("t", Message(payload=0), timeout=2)

    run(test())


def test_a_partition_that_has_moved_is_found_while_others_are_busy() -> None:
    """The old node is gone, and the other one knows the replicas but not the leader."""

    async def test() -> None:
        far = Member(NodeId(2), "two")
        moves = replace(topic_info("moves"), partitions=(PartitionInfo(0, LogId(5), (far,)),))
        async with fake_node(topic_info(), moves) as node:

            def metadata(request: Request) -> list[Any]:
                fields = FakeNode.metadata(node, request)
                gone = NodeInfo(NodeId(2), "two", "node-2", "127.0.0.1", 1, 1, "boot")
                fields[3].append(node_to_fields(gone))
                fields[4] = [[topic, [0]] for topic, _ in fields[4]]
                return fields

            node.answers[Api.METADATA] = metadata
            async with (
                StreamingEngine.connect(node.endpoint) as engine,
                engine.producer(ProducerConfig()) as producer,
            ):
                pending = await producer.send("moves", Message(payload=0), timeout=8)
                node.topics["moves"] = topic_info("moves", first_log=5)
                while not pending.done:
                    await (await producer.send("t", Message(payload=1)))
                assert (await pending).offset == 0

    run(test())


def test_a_leader_that_cannot_be_reached_causes_no_storm_of_requests() -> None:
    async def test() -> None:
        async with fake_node(topic_info()) as node:

            def metadata(request: Request) -> list[Any]:
                fields = FakeNode.metadata(node, request)
                far = NodeInfo(NodeId(2), "two", "node-2", "127.0.0.1", 1, 1, "boot")
                fields[3].append(node_to_fields(far))
                fields[4] = [[topic, [2]] for topic, _ in fields[4]]
                return fields

            node.answers[Api.METADATA], node.answers[Api.PRODUCE] = metadata, no_leader
            async with (
                StreamingEngine.connect(node.endpoint) as engine,
                engine.producer(request_timeout=1) as producer,
            ):
                await producer.send("t", 1)
                with pytest.raises((RequestTimeout, OutcomeUnknown)):
                    await producer.flush()
            assert node.count(Api.METADATA) < 100

    run(test())


@pytest.mark.parametrize("refusals", [1, 2, 3])
def test_the_first_retries_after_a_change_of_the_leader_do_not_back_off(
    refusals: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sender, "FOLLOW_S", 3_600.0)
    monkeypatch.setattr(sender, "RETRY", Backoff(3_600, 3_600))

    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            await engine.publish("t", 0)
            answers = iter([nobody_leads] * refusals + [node.produce])
            node.answers[Api.PRODUCE] = lambda request: next(answers)(request)
            assert (await engine.publish("t", 1, timeout=20)).offset == 1

    run(test())


def test_a_reply_after_the_end_starts_no_task() -> None:
    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):

            async def refuse_late(request: Request) -> None:
                await asyncio.sleep(1)
                no_leader(request)

            node.answers[Api.PRODUCE] = refuse_late
            producer = engine.producer()
            await producer.send("t", 1)
            with pytest.raises(OutcomeUnknown):
                await producer.close(timeout=0.5)
            asked = node.count(Api.METADATA)
            await asyncio.sleep(2)
            assert (node.count(Api.PRODUCE), node.count(Api.METADATA)) == (1, asked)

    run(test())


def test_concurrent_calls_of_publish_share_a_batch() -> None:
    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            await engine.publish("t", b"lone")
            for values in ([b"a", b"b", b"c"], [b"d", b"e", b"f"]):
                await asyncio.gather(*(engine.publish("t", value) for value in values))
            sent = [b"".join(values) for ((_, values),) in node.produced]
            assert sent == [b"lone", b"abc", b"def"]

    run(test())


@pytest.mark.parametrize("result", [[0, -1, 5], [0, "1", 5], [0, 1], [0, True, 5], "text"])
def test_a_result_that_makes_no_sense_is_no_receipt(result: Any) -> None:
    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
        ):
            await engine.publish("t", b"first")
            answers = iter([[[result]]])
            node.answers[Api.PRODUCE] = lambda request: next(answers, None) or node.produce(request)
            assert (await engine.publish("t", b"second")).offset == 1
            assert node.count(Api.PRODUCE) == 3

    run(test())
