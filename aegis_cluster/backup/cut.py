"""Takes a cut: a consistent point across all Raft logs; see `broker.maintenance.backups`.

Each shard gets three requests. A pin protects its logs' data from removal, a hold briefly stops it
from applying entries, and the cut records the end of each log and ends the hold.

    pin all ──▶ hold all ──all have answered──▶ cut all ──▶ check ──▶ a cut, or the next attempt

The rule it protects: a cut only counts if, at one moment, the true leader of every log was held.
"""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.basics.concurrency.tasks import background_tasks
from aegis_cluster.client.connection.cluster import CONNECT_S
from aegis_cluster.client.connection.failures import is_node_reply
from aegis_cluster.errors import (
    AegisError,
    Forbidden,
    NotReady,
    PeerViolation,
    RequestTimeout,
    UnsupportedVersion,
)
from aegis_cluster.ids import METADATA_LOG, METADATA_TOPIC, LogId
from aegis_cluster.wire.messages.backups import (
    HOLD_MS_MAX,
    CutLogs,
    HoldLogs,
    LogCut,
    PinLogs,
    Pinned,
    ShardCut,
)
from aegis_cluster.wire.messages.base import read
from aegis_cluster.wire.protocol import buffer_at

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.wire.messages.base import Request
    from aegis_cluster.wire.protocol import Reply


RENEW_S = 2.0
PIN_S: Final = 2.0
"""A shard that does not answer in this time is not held, so nobody's writes wait for it."""
CUT_S: Final = 5.0
HOLDS_MS: Final = (400, 400, 400, 800, 1_600, HOLD_MS_MAX)
"""The limit of a hold, by the number of attempts in which it was too short."""
AGAIN: Final = Backoff(0.05, 1.0)


class ConsistentCut(NamedTuple):
    """One instant of a cluster.

    logs: by id, each with the endpoint that has captured its state.
    """

    number: int
    time_ms: int
    release: int
    metadata_index: int
    logs: dict[LogId, tuple[LogCut, str]]


class CutCoordinator:
    """The pins and cuts of one run of a backup."""

    def __init__(self, cluster: ClusterClient) -> None:
        self.cluster = cluster
        self.token = uuid.uuid4().hex
        self._number = 0
        self._too_short = 0

    @asynccontextmanager
    async def pinning(self) -> AsyncIterator[None]:
        """Renew the pins within the block, also on nodes that return or join, and then end them."""

        async def renew() -> None:
            while True:
                await asyncio.sleep(RENEW_S)
                await self._ask_all(self._pins(keep=True), PIN_S)

        try:
            async with background_tasks(renew()):
                yield
        finally:
            await self._ask_all(self._pins(keep=False), CONNECT_S)

    async def cut(self, deadline: float) -> ConsistentCut:
        """Take a cut of all logs. Raises `RequestTimeout`, `Unavailable`."""
        pauses = RetryDelays(AGAIN, deadline)
        await self.cluster.refresh([], deadline)
        while True:
            try:
                return await self._attempt()
            except NotReady as error:
                await pauses.wait()
                if self.cluster.now() >= deadline - CONNECT_S:
                    raise RequestTimeout(
                        f"No backup was taken. {error}{self.cluster.unreachable_hint()} `aegis"
                        " cluster status` shows more."
                    ) from error
            await self.cluster.refresh(None, deadline)

    async def _attempt(self) -> ConsistentCut:
        """Try once to find a consistent cut. Raises `NotReady`."""
        self._number += 1
        hold_ms = HOLDS_MS[min(self._too_short, len(HOLDS_MS) - 1)]
        holds = {
            shard: HoldLogs(self.token, self._number, serial, hold_ms)
            for shard, serial in (await self._pin_all()).items()
        }
        # Half of the hold is left for the cut to arrive, since a shard rejects a later one.
        held = _answers(await self._ask_all(holds, hold_ms / 2_000))
        time_ms = int(time.time() * 1_000)
        # Those that are late get the request too, because it ends their hold.
        replies = await self._ask_all(
            dict.fromkeys(holds, CutLogs(self.token, self._number)), CUT_S
        )
        cuts = {
            shard: decode_part(reply, ShardCut)
            for shard, reply in _answers(replies).items()
            if shard in held  # a late hold may have begun after another shard's had ended
        }
        self._too_short += len(cuts) < len(holds)
        logs = self._consistent_logs(cuts)
        controller = cuts[logs[METADATA_LOG][1]]
        return ConsistentCut(
            self._number, time_ms, controller.release, controller.metadata_index, logs
        )

    def _consistent_logs(self, cuts: Mapping[str, ShardCut]) -> dict[LogId, tuple[LogCut, str]]:
        """Return all logs of the cluster. Raises `NotReady` unless they are of one instant."""
        led = _true_leaders(cuts)
        if METADATA_LOG not in led:
            raise NotReady(f"{METADATA_TOPIC}/0 has no leader that answers.")
        controller = cuts[led[METADATA_LOG][1]]
        # Followers answer clients too, so a log may refer to a topic that only they have applied.
        if any(cut.metadata_index > controller.metadata_index for cut in cuts.values()):
            raise NotReady("The cluster's topics or nodes change all the time.")
        if lacking := set(controller.all_logs) - led.keys():
            raise NotReady(f"{self._name_of(min(lacking))} has no leader that answers.")
        return {log_id: led[log_id] for log_id in sorted({METADATA_LOG, *controller.all_logs})}

    def _name_of(self, log_id: LogId) -> str:
        for topic in self.cluster.metadata.topics.values():
            for partition in topic.partitions:
                if partition.log_id == log_id:
                    return f"{topic.name}/{partition.partition}"
        return f"Log {log_id}"

    async def _pin_all(self) -> dict[str, int]:
        """Return the serial of each pin. Raises `NotReady`, `Forbidden`, `UnsupportedVersion`."""
        replies = await self._ask_all(self._pins(keep=True, cuts_soon=True), PIN_S)
        for reply in replies.values():
            if isinstance(reply, Forbidden | UnsupportedVersion):
                raise reply
        pinned = _answers(replies)
        refusals = [e for e in replies.values() if isinstance(e, AegisError) and is_node_reply(e)]
        if refusals and not pinned:
            raise NotReady(str(refusals[0]))
        return {shard: read(Pinned, reply.fields).serial for shard, reply in pinned.items()}

    def _pins(self, *, keep: bool, cuts_soon: bool = False) -> dict[str, PinLogs]:
        metadata = self.cluster.metadata
        return {
            metadata.routes.control(node, shard): PinLogs(self.token, keep, cuts_soon)
            for _, node in sorted(metadata.nodes.items())
            for shard in range(node.shards)
        }

    async def _ask_all(
        self, requests: Mapping[str, Request[Any]], seconds: float
    ) -> dict[str, Reply | AegisError]:
        deadline = self.cluster.now() + seconds

        async def ask(shard: str) -> Reply | AegisError:
            try:
                return await ask_shard(self.cluster, shard, requests[shard], deadline)
            except AegisError as error:
                return error

        return dict(zip(requests, await asyncio.gather(*map(ask, requests)), strict=True))


def _answers(replies: Mapping[str, Reply | AegisError]) -> dict[str, Reply]:
    return {shard: reply for shard, reply in replies.items() if not isinstance(reply, AegisError)}


def _true_leaders(cuts: Mapping[str, ShardCut]) -> dict[LogId, tuple[LogCut, str]]:
    """Return the logs of those leaders for which a majority knew no later term when it was cut.
    Another leader may have been replaced without knowing it (Raft §8)."""
    terms = {(cut.member, log): term for cut in cuts.values() for log, term in cut.terms.items()}
    return {
        log.log: (log, shard)
        for shard, cut in cuts.items()
        for log in cut.led
        if 2 * sum(terms.get((voter, log.log)) == log.term for voter in log.voters)
        > len(log.voters)
    }


async def ask_shard(
    cluster: ClusterClient, endpoint: str, request: Request[Any], deadline: float
) -> Reply:
    """Like `ClusterClient.ask`, but the reply keeps its raw part."""
    link = cluster.link(endpoint)
    await link.ready(min(deadline, cluster.now() + CONNECT_S))
    return await link.request(request.api, request, deadline=deadline)


def decode_part[T](reply: Reply, kind: type[T]) -> T:
    """Decode the raw part of a reply. Raises `PeerViolation`."""
    try:
        return msgspec.msgpack.decode(buffer_at(reply.parts, 0, "content"), type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise PeerViolation(f"A node's reply to a backup is malformed: {error}.") from error
