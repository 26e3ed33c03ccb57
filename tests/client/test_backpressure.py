"""A producer that is faster than its node waits for it, and its oldest batches go first."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.broker.network.exchange import error_result
from aegis_cluster.client.publish import sender
from aegis_cluster.errors import NotLeader, OutcomeUnknown, RequestTimeout
from aegis_cluster.limits import KIB, MIB
from aegis_cluster.wire.protocol import Api
from tests.client.fake_node import FakeNode, mute, run, topic_info

VALUE = bytes(100 * KIB)
COUNT = 160
TIMEOUT_S = 3
RATE = 1 * MIB
"""The buffer of 8 MB takes 8 s to empty, and all messages twice that."""


@pytest.fixture(autouse=True)
def small_requests(monkeypatch):
    monkeypatch.setattr(sender, "REQUEST_BYTES", 256 * KIB, raising=False)


@asynccontextmanager
async def behind_a_slow_link():
    node, link = FakeNode(topic_info(partitions=40, max_message_bytes=MIB)), asyncio.Lock()

    async def produce(request):
        async with link:
            await asyncio.sleep(sum(map(len, request.parts)) / RATE)
            return node.produce(request)

    node.answers[Api.PRODUCE] = produce
    async with StreamingEngine.connect(node.endpoint, request_timeout=TIMEOUT_S) as engine:
        yield node, engine
    await node.close()


def stored(node):
    return [value for batches in node.produced for _, values in batches for value in values]


@pytest.mark.parametrize("call", ["send", "post", "publish_many"])
def test_a_slow_link_fails_no_message(call):
    async def main():
        async with behind_a_slow_link() as (node, engine):
            keys = list(map(str, range(COUNT)))
            if call == "publish_many":
                await engine.publish_many("t", [VALUE] * COUNT, keys)
            async with engine.producer(buffer_size=8 * MIB) as producer:
                for key in keys:
                    if call == "send":
                        await producer.send("t", VALUE, key=key)
                    elif call == "post":
                        producer.post("t", VALUE, key)
                        await producer.drain()
            assert len(stored(node)) == COUNT

    run(main())


def test_batches_are_sent_in_the_order_of_their_age():
    async def main():
        async with behind_a_slow_link() as (node, engine):
            async with engine.producer(batch_size=KIB) as producer:
                for number in range(COUNT):
                    await producer.send("t", bytes([number]) + VALUE, key=str(number))
                    await asyncio.sleep(0.01)
            assert [value[0] for value in stored(node)] == list(range(COUNT))

    run(main())


def test_a_timeout_that_the_call_names_holds_behind_a_backlog():
    async def main():
        async with behind_a_slow_link() as (_, engine), engine.producer() as producer:
            for number in range(COUNT):
                await producer.send("t", VALUE, key=str(number))
            with pytest.raises(RequestTimeout):
                await (await producer.send("t", b"in a hurry", timeout=1))
            with pytest.raises(RequestTimeout):
                await producer.flush()

    run(main())


def test_a_backlog_fails_once_nothing_is_stored_for_the_timeout():
    async def main():
        async with behind_a_slow_link() as (node, engine):
            producer = engine.producer()
            for number in range(COUNT):
                await producer.send("t", VALUE, key=str(number))
            await asyncio.sleep(2 * TIMEOUT_S)
            node.answers[Api.PRODUCE] = mute
            async with asyncio.timeout(TIMEOUT_S + 2):
                with pytest.raises((OutcomeUnknown, RequestTimeout)):
                    await producer.flush()

    run(main())


def test_the_progress_of_other_partitions_gives_no_time_to_one_without_a_leader():
    async def main():
        async with behind_a_slow_link() as (node, engine):

            def produce(request):
                (results,) = node.produce(request)
                logs = [item[0] for item in request.fields[0]]
                refusal = error_result(NotLeader("No leader."))
                return [[refusal if log == 99 else r for log, r in zip(logs, results, strict=True)]]

            node.topics["down"] = topic_info("down", first_log=99)
            node.answers[Api.PRODUCE] = produce
            producer = engine.producer()
            failing = asyncio.ensure_future((await producer.send("down", b"x")).receipt())
            for _ in range(10 * TIMEOUT_S + 10):
                await (await producer.send("t", b"x"))
                await asyncio.sleep(0.1)
            assert isinstance(failing.exception(), RequestTimeout)

    run(main())
