"""A client times its leases on its own clock, renews them in time and ends lost ones."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.client import leases
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.client.leases import Leases
from aegis_cluster.errors import (
    LeaseHeld,
    LeaseLost,
    Misuse,
    NotReady,
    OutcomeUnknown,
)
from aegis_cluster.host.steady_clock import steady_s
from aegis_cluster.limits import LEASE_HOLDER_SHARE, LEASE_NAME_CHARS_MAX
from aegis_cluster.node.view.replica import ELECTION_S_MAX
from aegis_cluster.testing import simulated
from aegis_cluster.wire.protocol import Api
from tests.client.fake_node import FakeNode, fake_node, run

if TYPE_CHECKING:
    from aegis_cluster.wire.protocol import Request

TTL = 5.0


class RecordedRequests:
    """Keeps the requests to the fake node, and gives the next answer."""

    def __init__(self, *answers: Any) -> None:
        self.answers = list(answers)
        self.requests: list[list[Any]] = []

    def __call__(self, request: Request) -> Any:
        self.requests.append(request.fields)
        answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        if isinstance(answer, Exception):
            raise answer
        return answer


class AskingLeases(Leases):
    """Asks the fake node also in a simulation, which replaces `Leases.ask`."""

    ask = Leases.ask


def with_leases(test: Any) -> None:
    async def whole() -> None:
        async with fake_node() as node:
            cluster = ClusterClient([node.endpoint])
            try:
                await cluster.connect(cluster.deadline(5))
                await test(node, AskingLeases(cluster))
            finally:
                await cluster.close()

    run(whole())


GRANTED = ["granted", 7, "me", 6_000]
HELD = ["held", 0, "somebody", 1_500]
LOST = ["lost", 0, "", 0]
RELEASED = ["released", 0, "", 0]


def test_a_lease_runs_on_the_clients_clock_from_before_the_request() -> None:
    async def test(node: FakeNode, leases: Leases) -> None:
        node.answers[Api.LEASE] = asked = RecordedRequests(GRANTED)
        before = steady_s()
        lease = await leases.acquire("job", ttl=TTL, holder="me", timeout=5)
        assert lease.is_valid
        assert lease.token == 7
        assert before + LEASE_HOLDER_SHARE * TTL <= lease._until <= steady_s() + TTL
        action, name, holder, token, ttl_ms = asked.requests[0]
        assert (action, name, token, ttl_ms) == ("acquire", "job", 0, 5_000)
        assert holder.startswith("me#")
        lease._until = steady_s() - 0.001
        assert not lease.is_valid
        with pytest.raises(LeaseLost):
            lease.check()
        await lease.lost()

    with_leases(test)


def test_the_refusal_of_a_held_lease_names_its_holder() -> None:
    async def test(node: FakeNode, leases: Leases) -> None:
        node.answers[Api.LEASE] = RecordedRequests(HELD)
        with pytest.raises(LeaseHeld, match="somebody") as caught:
            await leases.acquire("job", ttl=TTL, timeout=5)
        assert caught.value.details["left_s"] == 1.5

    with_leases(test)


def test_acquire_can_wait_until_the_lease_is_free() -> None:
    async def test(node: FakeNode, leases: Leases) -> None:
        node.answers[Api.LEASE] = asked = RecordedRequests(HELD, HELD, GRANTED)
        lease = await leases.acquire("job", ttl=TTL, wait=True, timeout=10)
        assert lease.is_valid
        assert len({request[2] for request in asked.requests}) == 1, "all tries have one holder"

    with_leases(test)


def test_acquire_retries_until_its_deadline_while_the_cluster_view_is_down() -> None:
    async def test(node: FakeNode, leases: Leases) -> None:
        node.answers[Api.LEASE] = RecordedRequests(NotReady("down"), GRANTED)
        assert (await leases.acquire("job", ttl=TTL, timeout=5)).is_valid
        node.answers[Api.LEASE] = RecordedRequests(NotReady("The cluster view is down."))
        # The deadline may cut off the last request, and then the outcome is unknown.
        with pytest.raises((NotReady, OutcomeUnknown)):
            await leases.acquire("job", ttl=TTL, timeout=0.3)
        node.answers[Api.LEASE] = lambda _request: None
        with pytest.raises(OutcomeUnknown):
            await leases.acquire("job", ttl=TTL, timeout=0.5)

    with_leases(test)


def test_a_lease_is_renewed_in_time_and_released_at_the_end() -> None:
    async def test(node: FakeNode, leases: Leases) -> None:
        node.answers[Api.LEASE] = asked = RecordedRequests(GRANTED)
        async with await leases.acquire("job", ttl=TTL, timeout=5) as lease:
            first = lease._until
            async with asyncio.timeout(TTL):
                while lease._until == first:  # noqa: ASYNC110 - a renewal sets no event
                    await asyncio.sleep(0.02)
            assert lease.is_valid
            with pytest.raises(Misuse):
                await lease.__aenter__()
        assert not lease.is_valid
        assert [request[0] for request in asked.requests] == ["acquire", "renew", "release"]
        assert {request[3] for request in asked.requests[1:]} == {7}

    with_leases(test)


@pytest.mark.parametrize("down_at_s", [0.0, 1.0, TTL / leases.RENEWALS_PER_TTL - 0.01, 3.0])
def test_the_shortest_lease_survives_an_election_of_the_view(down_at_s: float) -> None:
    async def test(node: FakeNode, leases: Leases) -> None:
        node.answers[Api.LEASE] = RecordedRequests(GRANTED)
        async with await leases.acquire("job", ttl=TTL, timeout=5) as lease:
            await asyncio.sleep(down_at_s)
            node.answers[Api.LEASE] = RecordedRequests(NotReady("The view has no leader."))
            await asyncio.sleep(ELECTION_S_MAX)
            node.answers[Api.LEASE] = RecordedRequests(GRANTED)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(lease.lost(), 3 * TTL)

    with_leases(test)


def test_a_lease_ends_at_once_when_another_client_has_it() -> None:
    async def test(node: FakeNode, leases: Leases) -> None:
        node.answers[Api.LEASE] = asked = RecordedRequests(GRANTED, LOST)
        async with await leases.acquire("job", ttl=TTL, timeout=5) as lease:
            async with asyncio.timeout(TTL):
                await lease.lost()
            assert not lease.is_valid
        assert "release" not in [request[0] for request in asked.requests]

    with_leases(test)


def test_a_loss_that_the_holder_never_noticed_is_logged_and_raised(caplog) -> None:
    async def test(node: FakeNode, leases: Leases) -> None:
        node.answers[Api.LEASE] = RecordedRequests(GRANTED, LOST)
        async with await leases.acquire("job", ttl=TTL, timeout=5):
            await asyncio.sleep(TTL)
            assert "The lease of 'job' has ended" in caplog.text

    with pytest.raises(LeaseLost):
        with_leases(test)


def test_a_lease_that_cannot_be_renewed_ends_by_itself() -> None:
    async def test(node: FakeNode, leases: Leases) -> None:
        node.answers[Api.LEASE] = RecordedRequests(GRANTED, NotReady("down"))
        started = steady_s()
        async with await leases.acquire("job", ttl=TTL, timeout=5) as lease:
            await lease.lost()
            assert steady_s() - started == pytest.approx(LEASE_HOLDER_SHARE * TTL, abs=0.1)

    with_leases(test)


def test_a_lease_ends_while_its_holders_machine_sleeps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other clocks go on meanwhile, so another client may have the lease after the sleep."""

    async def test(node: FakeNode, leases_: Leases) -> None:
        node.answers[Api.LEASE] = asked = RecordedRequests(GRANTED)
        async with await leases_.acquire("job", ttl=300, timeout=5) as lease:
            losing = asyncio.create_task(lease.lost())
            await asyncio.sleep(0)
            assert lease.is_valid
            monkeypatch.setattr(leases, "steady_s", lambda: steady_s() + 3_600)
            assert not lease.is_valid
            await losing
        assert [request[0] for request in asked.requests] == ["acquire"]

    with_leases(test)


@pytest.mark.parametrize("ttl", [4.9, 301.0])
def test_a_lease_duration_outside_the_limits_is_refused(ttl: float) -> None:
    async def test(_node: FakeNode, leases: Leases) -> None:
        with pytest.raises(Misuse, match="5 to 300 seconds"):
            await leases.acquire("job", ttl=ttl, timeout=1)

    with_leases(test)


def test_long_lease_names_are_shortened_and_still_differ() -> None:
    """A feed's lease is named after its topic, and topics may have longer names than leases."""

    async def test(node: FakeNode, leases: Leases) -> None:
        node.answers[Api.LEASE] = asked = RecordedRequests(GRANTED)
        for ending in "ab":
            await leases.acquire("cdc/" + "x" * 245 + ending, holder="y" * 300, timeout=5)
        named = [request[1:3] for request in asked.requests]
        assert all(len(text) <= LEASE_NAME_CHARS_MAX for row in named for text in row)
        assert named[0][0] != named[1][0]

    with_leases(test)


def test_an_engine_has_leases_for_a_block_or_to_await() -> None:
    async def work(bootstrap: str) -> None:
        async with StreamingEngine.connect(bootstrap) as engine:
            async with engine.lease("job", ttl="5s", wait=True) as first:
                await asyncio.sleep(20)
                first.check()
                with pytest.raises(LeaseHeld):
                    await engine.lease("job")
            second = await engine.lease("job")
            assert (first.is_valid, second.is_valid) == (False, True)
            assert second.token > first.token

    with simulated(nodes=1) as world:
        world.run(work(world.bootstrap))
