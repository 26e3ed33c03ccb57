"""A member's commit applies to the assignment under which it read, however long it takes."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from aegis_cluster.client.message import Offset
from aegis_cluster.client.read import member_commits as module
from aegis_cluster.client.read.heartbeats import Assigned, MemberConfig
from aegis_cluster.client.read.membership import Membership
from aegis_cluster.client.read.progress import HandledOffsets
from aegis_cluster.errors import MemberFenced, RequestTimeout
from aegis_cluster.ids import TopicPartition
from tests.places import run_simulated

PLACE = TopicPartition("orders", 0)
PRODUCER = (7, 1)


class Reading:
    is_waiting = True

    def begin(self, positions: Any) -> None: ...

    def stop(self, places: Any) -> None: ...

    def end_run(self) -> None: ...


async def nothing(_: list[TopicPartition]) -> None: ...


def member(*, in_transactions: bool) -> Membership:
    """A member with one partition, of which it has delivered ten messages."""
    cluster: Any = SimpleNamespace(now=lambda: asyncio.get_running_loop().time())
    background: Any = SimpleNamespace()
    membership = Membership(
        cluster=cluster,
        background=background,
        config=MemberConfig("bank", "one", False, ("orders",), 10_000),
        start=Offset.EARLIEST,
        keeps_positions=True,
        in_transactions=in_transactions,
        timeout=5.0,
        reading=Reading(),
        on_assigned=nothing,
        on_revoked=nothing,
    )
    membership.commits.assignment = Assigned("first", 1, 1, frozenset({PLACE}))
    membership.positions.logs[PLACE] = 1
    membership.positions.current[PLACE] = HandledOffsets(0)
    for offset in range(10):
        membership.positions.handed_out(PLACE, offset)
    return membership


def comes_back(membership: Membership) -> None:
    """Let the member lose its partition and get it again. Others have committed offset 20 since."""
    membership.commits.assignment = Assigned("second", 5, 1, frozenset({PLACE}))
    membership.positions.current[PLACE] = HandledOffsets(20)
    membership.positions.committed[PLACE] = 20


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, dict[TopicPartition, int]]]:
    """The session and positions of every commit sent. The epoch of the first session is stale."""
    found: list[tuple[str, dict[TopicPartition, int]]] = []

    async def commit_positions(
        _cluster: Any, _group: str, positions: Any, _logs: Any, _deadline: float, **who: Any
    ) -> None:
        found.append((who["session"], dict(positions)))
        if who["session"] == "first":
            raise MemberFenced("The group is further.", stale=True)

    monkeypatch.setattr(module, "commit_positions", commit_positions)
    return found


def test_a_transaction_cannot_commit_positions_of_a_lost_partition(
    sent: list[tuple[str, dict[TopicPartition, int]]],
) -> None:
    async def run() -> None:
        membership = member(in_transactions=True)
        positions = membership.transactions.moved_since_commit({PLACE: 10})
        comes_back(membership)  # while the group joins the transaction
        with pytest.raises(MemberFenced, match="are delivered again"):
            await membership.transactions.commit_within(
                PRODUCER, positions, asyncio.get_running_loop().time() + 5
            )

    run_simulated(run())
    assert sent == []


@pytest.mark.parametrize("commit", ["within", "plain"])
def test_a_waiting_commit_does_not_continue_in_another_session(
    sent: list[tuple[str, dict[TopicPartition, int]]], commit: str
) -> None:
    async def run() -> None:
        membership = member(in_transactions=commit == "within")
        loop = asyncio.get_running_loop()
        if commit == "within":
            positions = membership.transactions.moved_since_commit({PLACE: 10})
            work = membership.transactions.commit_within(PRODUCER, positions, loop.time() + 5)
        else:
            membership.positions.all_handled()
            work = membership.commits.commit(loop.time() + 5)
        task = loop.create_task(work)
        while not (sent or task.done()):  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0)
        comes_back(membership)
        with pytest.raises(MemberFenced, match="are delivered again"):
            await task

    run_simulated(run())
    assert [session for session, _ in sent] == ["first"]


def test_a_commit_uses_a_newer_epoch_of_the_same_assignment(
    sent: list[tuple[str, dict[TopicPartition, int]]],
) -> None:
    async def run() -> None:
        membership = member(in_transactions=True)
        positions = membership.transactions.moved_since_commit({PLACE: 10})
        membership.commits.assignment = Assigned("same life, newer word", 2, 2, frozenset({PLACE}))
        await membership.transactions.commit_within(
            PRODUCER, positions, asyncio.get_running_loop().time() + 5
        )

    run_simulated(run())
    assert sent == [("same life, newer word", {PLACE: 10})]


def test_a_transaction_can_commit_positions_after_a_seek(
    sent: list[tuple[str, dict[TopicPartition, int]]],
) -> None:
    async def run() -> None:
        membership = member(in_transactions=True)
        positions = membership.transactions.moved_since_commit({PLACE: 10})
        membership.positions.moved_to(PLACE, 3)
        membership.commits.assignment = Assigned("second", 2, 2, frozenset({PLACE}))
        await membership.transactions.commit_within(
            PRODUCER, positions, asyncio.get_running_loop().time() + 5
        )

    run_simulated(run())
    assert len(sent) == 1


def test_a_commit_waits_for_another_one_only_until_its_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The other one runs in the background, and has a later deadline."""

    async def run() -> None:
        sent = asyncio.Event()

        async def commit_positions(*_: Any, **__: Any) -> None:
            sent.set()
            await asyncio.Event().wait()  # nobody answers

        monkeypatch.setattr(module, "commit_positions", commit_positions)
        membership, loop = member(in_transactions=False), asyncio.get_running_loop()
        membership.positions.all_handled()
        first = loop.create_task(membership.commits.commit(loop.time() + 30))
        await sent.wait()
        async with asyncio.timeout(100):
            with pytest.raises(RequestTimeout):
                await membership.commits.commit(loop.time() + 0.01)
        first.cancel()

    run_simulated(run())
