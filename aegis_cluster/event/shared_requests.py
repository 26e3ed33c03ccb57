"""Combines simultaneous requests to partitions of one shard into one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.values import Value
from aegis_cluster.client.connection.cluster import CONNECT_S
from aegis_cluster.errors import AegisError, OutcomeUnknown, PeerViolation
from aegis_cluster.limits import MIB, REQUEST_PARTS_MAX
from aegis_cluster.wire.messages.base import Message, read_result
from aegis_cluster.wire.protocol import REQUEST_CONTROL_BYTES_MAX

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.client.connection.link import Link
    from aegis_cluster.client.connection.metadata import ShardAddress
    from aegis_cluster.wire.messages.base import Request, Results
    from aegis_cluster.wire.protocol import Reply


REQUEST_BYTES: Final = 8 * MIB
"""The total size of the batches in one request. A larger batch is sent alone."""
FIELDS_BYTES: Final = REQUEST_CONTROL_BYTES_MAX // 2
DEADLINE_S: Final = 0.1
"""The deadlines within one request differ by less than this."""


class Item(Value):
    """One part of a shared request.

    fields_bytes: the most that `fields` take, if they have names.
    """

    fields: Message
    batch: bytes | None
    fields_bytes: int
    deadline: float
    future: asyncio.Future[Any]


class SharedRequests[R: Message]:
    """Sends one type of request, whose only field is a list of items with a result each."""

    def __init__(
        self, cluster: ClusterClient, request: Callable[[Any], Request[Results]], result: type[R]
    ) -> None:
        self._cluster = cluster
        self._request = request
        self._result = result
        self._waiting: dict[tuple[Link, float], list[Item]] = {}

    async def ask(
        self,
        leader: ShardAddress,
        fields: Message,
        deadline: float,
        batch: bytes | None = None,
        fields_bytes: int = 0,
        at_once: bool = False,
    ) -> tuple[R, bytes]:
        """Return the item's result and raw part. Raises its error, `Unavailable` if nothing was
        sent, and `OutcomeUnknown`.

        at_once: the caller knows that no other item follows in this turn of the event loop.
        """
        link = self._cluster.link(leader.endpoint)
        loop = asyncio.get_running_loop()
        if not link.is_ready:
            await link.ready(min(deadline, loop.time() + CONNECT_S))
        if not self._waiting and not at_once:
            loop.call_soon(self._flush)
        future: asyncio.Future[tuple[R, bytes]] = loop.create_future()
        item = Item(fields, batch, fields_bytes, deadline, future)
        self._waiting.setdefault((link, deadline // DEADLINE_S), []).append(item)
        if at_once:
            self._flush()
        return await future

    def _flush(self) -> None:
        waiting = self._waiting
        self._waiting = {}
        for (link, _), items in waiting.items():
            for some in split([item for item in items if not item.future.done()]):
                request = self._request(tuple([item.fields for item in some]))
                batches = [item.batch for item in some if item.batch is not None]
                deadline = max([item.deadline for item in some])
                done = partial(self._settle, some)
                try:
                    link.begin(request.api, request, batches, deadline=deadline, done=done)
                except AegisError as error:
                    done(error)

    def _settle(self, items: list[Item], reply: Reply | AegisError) -> None:
        for slot, item in enumerate(items):
            if item.future.done():
                continue
            if isinstance(reply, AegisError):
                item.future.set_exception(reply)
                continue
            try:
                result = read_result(self._result, reply.fields[0][slot])
                item.future.set_result((result, bytes(reply.parts[slot]) if reply.parts else b""))
            except (TypeError, LookupError, PeerViolation) as error:
                item.future.set_exception(OutcomeUnknown(f"A node's reply makes no sense: {error}"))
            except AegisError as error:
                item.future.set_exception(error)


def split(items: list[Item]) -> Iterator[list[Item]]:
    """Split items into requests of limited size."""
    chosen: list[Item] = []
    size = fields = 0
    for item in items:
        more = len(item.batch or b"")
        is_full = size + more > REQUEST_BYTES or fields + item.fields_bytes > FIELDS_BYTES
        if chosen and (len(chosen) == REQUEST_PARTS_MAX or is_full):
            yield chosen
            chosen = []
            size = 0
            fields = 0
        chosen.append(item)
        size = size + more
        fields = fields + item.fields_bytes
    if chosen:
        yield chosen
