"""The fetcher limits what it fetches ahead, and decodes it a little at a time."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from aegis_cluster.client.message import Offset
from aegis_cluster.client.read import fetched_frames
from aegis_cluster.client.read.fetcher import BUFFER_BYTES_MAX, Fetcher
from aegis_cluster.client.read.subscribe_config import SubscribeConfig
from aegis_cluster.engine import StreamingEngine
from aegis_cluster.errors import OffsetOutOfRange
from aegis_cluster.ids import LogId, Member, NodeId, TopicPartition
from aegis_cluster.limits import FRAME_BYTES_MAX, KIB, MIB
from aegis_cluster.wire.batch import decode_lazily, encode_batch
from aegis_cluster.wire.codes import Code
from aegis_cluster.wire.descriptions import NodeInfo, PartitionInfo, node_to_fields
from aegis_cluster.wire.protocol import Api, Request
from tests.client.fake_node import TIME_MS, FakeNode, fake_node, run, topic_info, until

EARLIEST = SubscribeConfig(start=Offset.EARLIEST)


def test_compressed_batches_are_decoded_as_they_are_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """A fetch of 4 MB may hold a thousand batches that decompress to a megabyte each."""
    decoded = []

    def counting(batch: Any) -> Any:
        decoded.append(len(batch))
        return decode_lazily(batch)

    monkeypatch.setattr(fetched_frames, "decode_lazily", counting)

    async def test() -> None:
        async with fake_node(topic_info()) as node:
            rows: list[Any] = [(TIME_MS, None, b"\x00" * MIB, [])]
            for _ in range(40):
                node.append(1, encode_batch(rows, compression="zstd"))
            async with (
                StreamingEngine.connect(node.endpoint) as engine,
                engine.subscribe("t", EARLIEST) as subscriber,
            ):
                assert (await anext(subscriber)).offset == 0
                assert 1 <= len(decoded) < 10
                for offset in range(1, 40):
                    assert (await anext(subscriber)).offset == offset
        assert len(decoded) == 40

    run(test())


def test_replies_that_have_waited_for_a_slow_reader_come_in_one_poll() -> None:
    """With one reply a poll, a reader that commits after each falls behind a steady writer."""

    async def test() -> None:
        async with (
            fake_node(topic_info()) as node,
            StreamingEngine.connect(node.endpoint) as engine,
            engine.subscribe("t", EARLIEST) as subscriber,
        ):
            fetcher = subscriber.consumer.buffer.reader()
            for _ in range(2):
                for _ in range(10):
                    before = fetcher._buffered
                    node.append(1, encode_batch([(TIME_MS, None, b"x", [])]))
                    await until(lambda before=before: fetcher._buffered > before)
                assert len(await subscriber.poll()) == 10
            assert subscriber.positions == {0: 20}

    run(test())


def test_partitions_fetched_by_separate_requests_share_one_buffer() -> None:
    """The program reads no partition while each of them has a fetch request of its own."""
    count = 100

    async def test() -> None:
        asked = 0
        under_way = 0
        most = 0
        async with fake_node(topic_info(partitions=count)) as node:
            gate = asyncio.Event()

            async def fetch(request: Request) -> Any:
                nonlocal asked, under_way, most
                items = request.fields[1]
                if len(items) > 1:  # the first request, for all partitions, finds nothing
                    return [[[0, 0, 0] for _ in items]], [b"" for _ in items]
                budget = sum(item[2] for item in items)
                under_way += budget
                most = max(most, under_way)
                asked += 1
                await gate.wait()
                under_way -= budget
                return await FakeNode.fetch(node, request)

            node.answers[Api.FETCH] = fetch
            async with (
                StreamingEngine.connect(node.endpoint) as engine,
                engine.subscribe("t", EARLIEST) as subscriber,
            ):
                fetcher = subscriber.consumer.buffer.reader()
                for place in subscriber.assignment:
                    fetcher.hold(place, held=True)
                await until(lambda: fetcher._asked == 0, 5)
                for number, place in enumerate(subscriber.assignment):
                    fetcher.hold(place, held=False)
                    await until(lambda wanted=number + 1: asked == wanted, 5)  # type: ignore[misc]
                gate.set()
            assert most <= BUFFER_BYTES_MAX + count * 64 * KIB + FRAME_BYTES_MAX

    run(test())


@pytest.mark.parametrize("instead", ["given up", "paused"])
def test_an_unreadable_partition_blocks_no_other_after_it_is_paused_or_given_up(
    instead: str,
) -> None:
    """A group may move the partition to another member, or the program may pause it."""

    async def test() -> None:
        info = topic_info(partitions=2)
        async with fake_node(info) as node:

            async def fetch(request: Request) -> Any:
                (results,), parts = await FakeNode.fetch(node, request)
                for slot, (log_id, *_) in enumerate(request.fields[1]):
                    if log_id == 1:
                        results[slot] = [int(Code.OFFSET_OUT_OF_RANGE), "beyond", {}]
                return [results], parts

            node.answers[Api.FETCH] = fetch
            async with StreamingEngine.connect(node.endpoint) as engine:
                fetcher = Fetcher(engine.cluster, required=["t"])
                fetcher.add(info, {0: 7, 1: 0})
                deadline = engine.deadline(5)
                with pytest.raises(OffsetOutOfRange):
                    await fetcher.next_batches(deadline)
                if instead == "paused":
                    fetcher.hold(TopicPartition("t", 0), held=True)
                else:
                    fetcher.remove_partitions([TopicPartition("t", 0)])
                node.append(2, encode_batch([(TIME_MS, None, b"x", [])]))
                found = await fetcher.next_batches(deadline)
                assert found is not None
                assert found[0] == TopicPartition("t", 1)
                await fetcher.close()

    run(test())


def test_reading_continues_after_all_replicas_of_a_partition_moved() -> None:
    """The old node is gone, and the other one knows the replicas but not the leader."""

    async def test() -> None:
        far = Member(NodeId(2), "two")
        info = replace(topic_info(), partitions=(PartitionInfo(0, LogId(1), (far,)),))
        async with fake_node(info) as node:

            def metadata(request: Request) -> list[Any]:
                fields = FakeNode.metadata(node, request)
                gone = NodeInfo(NodeId(2), "two", "node-2", "127.0.0.1", 1, 1, "boot")
                fields[3].append(node_to_fields(gone))
                fields[4] = [[topic, [0]] for topic, _ in fields[4]]
                return fields

            node.answers[Api.METADATA] = metadata
            node.append(1, encode_batch([(TIME_MS, None, b"x", [])]))
            async with StreamingEngine.connect(node.endpoint) as engine:
                fetcher = Fetcher(engine.cluster, required=["t"])
                fetcher.add(info, {0: 0})
                node.topics["t"] = topic_info()
                found = await fetcher.next_batches(engine.deadline(5))
                assert found is not None
                await fetcher.close()

    run(test())


def test_a_leader_that_joined_the_cluster_later_is_found() -> None:
    """A group member asks for metadata only after an error."""

    async def test() -> None:
        info = topic_info()
        async with fake_node(info) as old, fake_node(info) as new:
            joined = NodeInfo(NodeId(2), "two", "node-2", "127.0.0.1", new.base_port, 1, "boot")

            def metadata(request: Request) -> list[Any]:
                fields = FakeNode.metadata(old, request)
                fields[3].append(node_to_fields(joined))
                return fields

            def refuse(_: Request) -> Any:
                return [[[int(Code.NOT_LEADER), "ask node 2", {"leader": 2}]]], [b""]

            new.append(1, encode_batch([(TIME_MS, None, b"x", [])]))
            async with StreamingEngine.connect(old.endpoint) as engine:
                old.answers |= {Api.METADATA: metadata, Api.FETCH: refuse}
                fetcher = Fetcher(engine.cluster, required=["t"])
                fetcher.add(info, {0: 0})
                found = await fetcher.next_batches(engine.deadline(5))
                assert found is not None
                await fetcher.close()

    run(test())


@pytest.mark.parametrize("how", ["seek", "hold", "remove"])
def test_a_long_poll_whose_reply_would_be_ignored_reserves_no_buffer(how: str) -> None:
    async def test() -> None:
        budgets = []
        async with fake_node(topic_info()) as node:

            async def fetch(request: Request) -> Any:
                budgets.append(request.fields[1][0][2])
                await asyncio.Event().wait()

            node.answers[Api.FETCH] = fetch
            async with StreamingEngine.connect(node.endpoint) as engine:
                info = await engine.cluster.topic("t", engine.cluster.deadline_in(10))
                place, fetcher = TopicPartition("t", 0), Fetcher(engine.cluster, required=["t"])
                fetcher.add(info, {0: 0})
                for number in range(1, 20):
                    await until(lambda number=number: len(budgets) >= number)
                    if how == "seek":
                        fetcher.seek(place, number)
                    elif how == "hold":
                        fetcher.hold(place, held=True)
                        fetcher.hold(place, held=False)
                    else:
                        fetcher.remove("t")
                        fetcher.add(info, {0: 0})
                await fetcher.close()
        assert len(set(budgets)) == 1

    run(test())


def test_the_late_reply_to_a_request_before_a_seek_is_ignored() -> None:
    """Another partition keeps the session, and the next request is sent before that reply comes."""

    async def test() -> None:
        info, partition = topic_info(partitions=2), TopicPartition("t", 0)
        async with fake_node(info) as node:
            gates = [asyncio.Event(), asyncio.Event()]

            async def fetch(request: Request) -> Any:
                await gates[min(node.count(Api.FETCH), 2) - 1].wait()
                return await FakeNode.fetch(node, request)

            node.answers[Api.FETCH] = fetch
            for _ in range(3):
                node.append(1, encode_batch([(TIME_MS, None, b"x", [])]))
            async with StreamingEngine.connect(node.endpoint) as engine:
                fetcher = Fetcher(engine.cluster, required=["t"])
                fetcher.add(info, {0: 2, 1: 0})
                await until(lambda: node.count(Api.FETCH) == 1)
                fetcher.seek(partition, 0)
                await until(lambda: node.count(Api.FETCH) == 2)
                gates[0].set()
                assert await fetcher.next_batches(engine.deadline(1)) is None
                gates[1].set()
                _, batches = await fetcher.next_batches(engine.deadline(1))
                assert [batch.first_offset for batch in batches] == [0, 1, 2]
                await fetcher.close()

    run(test())
