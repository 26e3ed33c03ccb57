"""The fault of aiokafka that the simulator's workloads pass over, shown without a broker."""

from __future__ import annotations

import asyncio

from aiokafka import TopicPartition
from aiokafka.errors import ProducerFenced
from aiokafka.producer.message_accumulator import MessageAccumulator

from chaos.gateways.kafka.clients import is_retried_batch


def test_aiokafka_forgets_a_batch_twice_that_fails_before_its_retry() -> None:
    async def play() -> list[BaseException]:
        unheard = []
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: unheard.append(context["exception"])
        )
        accumulator, partition = MessageAccumulator(None, 1_000, 0, 10), TopicPartition("t", 0)
        sent = await accumulator.add_message(partition, None, b"value", 1)
        accumulator.reenqueue(accumulator._pop_batch(partition))
        accumulator.fail_all(ProducerFenced())
        await asyncio.wait([sent])
        assert isinstance(sent.exception(), ProducerFenced)
        await accumulator.flush()
        return unheard

    assert [*map(is_retried_batch, asyncio.run(play()))] == [True]


def test_other_errors_are_not_passed_over() -> None:
    assert not any(map(is_retried_batch, (None, KeyError("t"), KeyError(), ValueError())))
