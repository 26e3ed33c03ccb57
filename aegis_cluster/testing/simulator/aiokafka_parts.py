"""Replacements for the parts of aiokafka that depend on anything outside a simulation.

Its compiled codec reads the machine's clock, it numbers the producers of the whole process, and it
goes through sets whose order depends on addresses and on the hashes of texts. Only the time
that computing takes slows its search for a broker.

The rule it protects: the same seed gives the same run of a program that uses aiokafka.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, client, cluster
from aiokafka.conn import AIOKafkaConnection
from aiokafka.consumer import fetcher, group_coordinator, subscription_state
from aiokafka.producer import message_accumulator, transaction_manager

from aegis_cluster.testing.simulator.event_loop import SimulatedLoop


class OrderedSet(set[Any]):
    """A set that yields its items in the order in which they were added."""

    def __init__(self, items: Iterable[Any] = ()) -> None:
        self._order = dict.fromkeys(items)
        super().__init__(self._order)

    def add(self, item: Any) -> None:
        super().add(item)
        self._order[item] = None
        if len(self._order) > 2 * len(self):
            self._tidy()

    def __iter__(self) -> Iterator[Any]:
        self._tidy()
        return iter(list(self._order))

    def _tidy(self) -> None:
        """Follow the changes that the other methods of a set have made."""
        self._order = {item: None for item in (*self._order, *super().__iter__()) if item in self}


class SortedFrozenSet(frozenset[Any]):
    """A frozen set of topics or partitions, which yields them sorted."""

    def __iter__(self) -> Iterator[Any]:
        return iter(sorted(super().__iter__()))


_APPEND: Final = message_accumulator.BatchBuilder.append


def _append(builder: Any, *, timestamp: int | None, **record: Any) -> Any:
    if timestamp is None:
        timestamp = time.time_ns() // 1_000_000
    return _APPEND(builder, timestamp=timestamp, **record)


_UPDATE_METADATA: Final = client.AIOKafkaClient._metadata_update  # noqa: SLF001
FAILED_UPDATE_S: Final = 0.01


async def _update_metadata(*arguments: Any) -> bool:
    """A consumer that knows no leader dials without a pause while no broker is up. That would end
    the run for too many events (`Runaway`), which no cluster can prevent.
    """
    is_updated: bool = await _UPDATE_METADATA(*arguments)
    if not is_updated:
        await asyncio.sleep(FAILED_UPDATE_S)
    return is_updated


def _unless_excused(warn: Callable[[Any], None]) -> Callable[[Any], None]:
    """A finalizer that is silent about what a killed program has left open, and about connections,
    which aiokafka itself loses when it is cancelled while it dials."""

    def finalize(unclosed: Any) -> None:
        loop = getattr(unclosed, "_loop", None)
        is_client = not isinstance(unclosed, AIOKafkaConnection)
        if not isinstance(loop, SimulatedLoop) or (is_client and loop.program.is_alive):
            warn(unclosed)

    return finalize


_WITH_SETS: Final = (
    client,
    cluster,
    fetcher,
    group_coordinator,
    message_accumulator,
    transaction_manager,
)
PARTS: Final[tuple[tuple[Any, str, Any], ...]] = (
    *((module, "set", OrderedSet) for module in _WITH_SETS),
    (subscription_state, "frozenset", SortedFrozenSet),
    (message_accumulator.BatchBuilder, "append", _append),
    (client.AIOKafkaClient, "_metadata_update", _update_metadata),
    (AIOKafkaProducer, "_PRODUCER_CLIENT_ID_SEQUENCE", 0),
)

# These last, and change nothing outside a simulation. A module needs a name of its own for a
# builtin that is replaced in it alone, and garbage may be collected after a simulation has ended.
for _module in _WITH_SETS:
    _module.set = set
subscription_state.frozenset = frozenset
for _kind in (AIOKafkaConnection, AIOKafkaConsumer, AIOKafkaProducer):
    _kind.__del__ = _unless_excused(_kind.__del__)
