"""Every waiter of a batch gets its outcome, and a cancelled one does not affect the others."""

from __future__ import annotations

import asyncio

import pytest

from aegis_cluster.client.publish.outcome import BatchLocation, BatchOutcome, UnconfirmedCounter
from aegis_cluster.errors import OutcomeUnknown

OUTCOME = BatchLocation(partition=0, base_offset=7, count=2, time_ms=1)


def test_early_and_late_waiters_get_the_outcome() -> None:
    async def main() -> None:
        batch = BatchOutcome(asyncio.get_running_loop(), UnconfirmedCounter())
        waiters = [batch.waiter(), batch.waiter()]
        batch.end(OUTCOME, 2)
        assert await asyncio.gather(*waiters, batch.waiter()) == [OUTCOME] * 3

    asyncio.run(main())


def test_a_cancelled_waiter_does_not_cancel_the_others() -> None:
    async def main() -> None:
        batch = BatchOutcome(asyncio.get_running_loop(), UnconfirmedCounter())

        async def wait() -> BatchLocation:
            return await batch.waiter()

        given_up, patient = asyncio.create_task(wait()), asyncio.create_task(wait())
        await asyncio.sleep(0)
        given_up.cancel()
        with pytest.raises(asyncio.CancelledError):
            await given_up
        assert not batch.is_known
        batch.end(OUTCOME, 2)
        assert await patient is OUTCOME

    asyncio.run(main())


def test_early_and_late_waiters_get_the_error() -> None:
    async def main() -> None:
        batch = BatchOutcome(asyncio.get_running_loop(), UnconfirmedCounter())
        waiter = batch.waiter()
        batch.end(OutcomeUnknown("nobody answered"), 2)
        for future in (waiter, batch.waiter()):
            with pytest.raises(OutcomeUnknown, match="nobody answered"):
                await future

    asyncio.run(main())


def test_only_messages_without_a_reported_error_count_as_lost() -> None:
    async def main() -> None:
        lost = UnconfirmedCounter()
        batch = BatchOutcome(asyncio.get_running_loop(), lost)
        waits, has_given_up = batch.waiter(2), batch.waiter()
        has_given_up.cancel()
        batch.end(OutcomeUnknown("nobody answered"), 5)
        assert (lost.count, str(lost.first)) == (3, "nobody answered")
        with pytest.raises(OutcomeUnknown):
            await waits
        assert lost.count == 3
        with pytest.raises(OutcomeUnknown):
            await batch.waiter()
        assert lost.count == 2

    asyncio.run(main())
