"""aiokafka's clients as the workloads configure them: unchanged, with short timeouts."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, errors
from aiokafka.producer.message_accumulator import MessageBatch

from aegis_cluster.basics.concurrency.tasks import Tasks, background_tasks
from aegis_cluster.errors import AegisError
from aegis_cluster.testing.simulator.gateways import kafka_of
from chaos.gateways.workload import GatewayWorkload

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from contextlib import AbstractAsyncContextManager

REQUEST_MS: Final = 3_000
STOP_S: Final = 2.0
METADATA_MS: Final = 2_000
"""After a leader has moved, a gateway refuses commits until a client asks it for the topic."""
EVERYTHING: Final = 100_000
"""More messages than any workload writes."""


def is_retried_batch(error: BaseException | None) -> bool:
    """Whether this is the `KeyError` of aiokafka's producer that fails while a batch waits for its
    retry: it forgets the batch twice. The batch's senders hear of the failure."""
    return isinstance(error, KeyError) and [*map(type, error.args)] == [MessageBatch]


def reads_lost_connection(context: dict[str, Any]) -> bool:
    """Whether this report is about the reader of a connection that aiokafka has lost while it
    dialled. Outside a simulation, the connection's finalizer cancels it."""
    is_destroyed = "was destroyed" in context["message"]
    return is_destroyed and context["task"].get_coro().__qualname__ == "AIOKafkaConnection._read"


class KafkaWorkload(GatewayWorkload):
    """Programs that use aiokafka. A program ends at its first error, and is started again."""

    passing: tuple[type[Exception], ...] = (
        AegisError,
        errors.KafkaConnectionError,
        errors.KafkaTimeoutError,
        errors.LeaderNotAvailableError,
        errors.NodeNotReadyError,
        errors.NotLeaderForPartitionError,
        errors.RequestTimedOutError,
        errors.UnknownTopicOrPartitionError,
    )

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._clients: list[Any] = []
        """All that were made. A failed one is left open, and would warn if it were collected."""

    def producer(self, **options: Any) -> AbstractAsyncContextManager[Any]:
        return self._open(AIOKafkaProducer, options)

    def consumer(self, **options: Any) -> AbstractAsyncContextManager[Any]:
        usual = {"auto_offset_reset": "earliest", "enable_auto_commit": False}
        return self._open(AIOKafkaConsumer, usual | options)

    def fetch_limits(self) -> dict[str, int]:
        """Limits from less than a batch to more than a partition has."""
        return {
            "max_partition_fetch_bytes": self.rng.choice((1, 400, 1_500, 1_000_000)),
            "fetch_max_bytes": self.rng.choice((1, 1_000, 1_000_000, 1_000_000)),
            "fetch_min_bytes": self.rng.choice((1, 1, 1, 500)),
            "fetch_max_wait_ms": self.rng.choice((200, 500)),
        }

    @asynccontextmanager
    async def _open(self, kind: Any, options: dict[str, Any]) -> AsyncIterator[Any]:
        usual = {"request_timeout_ms": REQUEST_MS, "metadata_max_age_ms": METADATA_MS}
        client = kind(bootstrap_servers=kafka_of(self.nodes), **usual | options)
        self._clients.append(client)
        try:
            await client.start()
        except errors.KafkaError as error:  # aiokafka wraps what keeps it from its coordinator
            raise (error.__cause__ if type(error) is errors.KafkaError else None) or error from None
        async with background_tasks(self._end_if_stranded(client, asyncio.current_task())):
            try:
                yield client
            except asyncio.CancelledError:
                await _stop(client)
                raise
        await _stop(client)

    async def _end_if_stranded(self, client: Any, work: asyncio.Task[Any] | None) -> None:
        """A gateway that has started without a cluster view names no other broker, and aiokafka
        never returns to its bootstrap servers. If that node stays down, only a restart helps."""
        known = (getattr(client, "client", None) or client._client).cluster
        while work is not None:
            await asyncio.sleep(STOP_S)
            dead = {node.name for node in self.nodes if node.held_down}
            if {broker.host for broker in known.brokers()} <= dead:
                work.cancel()
                return

    def _failed(self, _loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """aiokafka puts an error into every future that it concerns, and awaits only some."""
        is_unawaited = "never retrieved" in context["message"]
        is_known = is_retried_batch(context.get("exception")) or reads_lost_connection(context)
        if not is_unawaited and not is_known:
            super()._failed(_loop, context)


async def _stop(client: Any) -> None:
    stopping = Tasks()
    stopping.start_awaited(client.stop())
    await stopping.wait(STOP_S)
