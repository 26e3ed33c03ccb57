"""A conversation in the second transaction protocol (KIP-890), with requests that come late."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar, Final

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages.cluster import ApiVersionsRequest
from aegis_cluster.kafka.messages.transactions import EndTxnRequest, InitProducerIdRequest
from aegis_cluster.limits import TRANSACTION_TIMEOUT_MS_MIN
from chaos.gateways.kafka.requests.conversation import expect
from chaos.gateways.kafka.requests.transactions import (
    LONG_MS,
    NOT_OPEN,
    Producer,
    Transactions,
    begin,
)

if TYPE_CHECKING:
    from chaos.gateways.kafka.requests.conversation import Versions

FENCED: Final = ErrorCode.PRODUCER_FENCED
TOO_OLD: Final = ErrorCode.INVALID_PRODUCER_EPOCH


class SecondProtocol(Transactions):
    """Each end raises the epoch, so nothing of one transaction counts for the next."""

    versions: ClassVar[Versions] = {}

    async def run(self) -> None:
        await self._connect()
        features = (await self._line.ask("versions", ApiVersionsRequest())).finalized_features
        if all(feature.name != "transaction.version" for feature in features):
            return
        producer = await begin(self._line, self.name)
        await self._end("the commit of nothing", producer, NOT_OPEN, commits=True)
        producer = await self._without_partitions(producer)
        producer = await self._with_late_requests(producer)
        await self._goes_on_after_a_timeout(await self._taken_over(producer))

    async def _next(self, what: str, producer: Producer, *, commits: bool) -> Producer:
        """End a transaction, and once more at any gateway. Returns the producer after that."""
        follower = producer._replace(epoch=producer.epoch + 1)
        for _ in range(2):
            response = await self._line.insist(what, EndTxnRequest(*producer, commits))
            expect(
                f"the epoch after {what}",
                (response.producer_id, response.producer_epoch),
                follower[1:],
            )
            self._line = await self.dial()
        return follower

    async def _fill(self, producer: Producer, offset: int) -> None:
        await self._write("a write that adds its partition", producer, 0)
        await self._line.ask("offsets that add their group", self.commit_within(producer, offset))

    async def _without_partitions(self, producer: Producer) -> Producer:
        follower = await self._next("an abort of nothing", producer, commits=False)
        await self._write("a write that the abort has overtaken", producer, 0, TOO_OLD)
        return follower

    async def _with_late_requests(self, first: Producer) -> Producer:
        await self._fill(first, 10)
        second = await self._next("a commit", first, commits=True)
        await self._end("an abort after a commit", first, NOT_OPEN, commits=False)
        await self._settled(2, 10)
        await self._fill(second, 20)
        for commits in (True, False):
            await self._end(
                "the late end of an earlier transaction", first, FENCED, commits=commits
            )
        await self._write("a late write", first, 1, TOO_OLD)
        await self._line.ask("late offsets", self.commit_within(first, 11), TOO_OLD)
        await self._write("the rest of a transaction", second, 1)
        expect("the stable end", await self._stable_end(), 2)
        third = await self._next("an abort", second, commits=False)
        await self._settled(5, 10)
        aborted = [txn.first_offset for txn in (await self._read(0)).aborted_transactions]
        expect("aborted transactions", aborted, [2])
        return third

    async def _taken_over(self, old: Producer) -> Producer:
        """The epoch that a successor gets is not taken for the result of an end."""
        await self._line.ask("a partition is added", self._add(old))
        await self._line.ask("an end in the first protocol", EndTxnRequest(*old, False), version=4)
        new = await begin(self._line, self.name, TRANSACTION_TIMEOUT_MS_MIN)
        await self._end("the abort of a replaced producer", old, FENCED, commits=False)
        request = InitProducerIdRequest(self.name, LONG_MS, old.id, old.epoch)
        await self._line.ask("a replaced producer goes on", request, FENCED)
        return new

    async def _goes_on_after_a_timeout(self, producer: Producer) -> None:
        await self._line.ask("a partition is added", self._add(producer))
        await self._await_timeout()
        await self._write("a write after a timeout", producer, 0, TOO_OLD)
        await self._end("a commit after a timeout", producer, FENCED, commits=True)
        await self._next("an abort after a timeout", producer, commits=False)
