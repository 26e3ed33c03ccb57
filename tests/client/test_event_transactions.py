"""Appends to several partitions share writers, and each has its own deadline."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from aegis_cluster.client.connection.delays import QuotaDelays
from aegis_cluster.client.publish import transaction_calls
from aegis_cluster.errors import ProducerFenced, RequestTimeout
from aegis_cluster.event import transactions as module
from aegis_cluster.event.append_group import AppendGroup
from aegis_cluster.event.transactions import EventTransactions
from aegis_cluster.wire.messages.transactions import EndResult, ProducerIdAndEpoch
from tests.places import run_simulated


@pytest.fixture(autouse=True)
def one_partition_to_join(monkeypatch):
    outbox = SimpleNamespace(partitions=lambda: {("mails", 0)})
    monkeypatch.setattr(module, "Outbox", lambda *_: outbox)


def transactions():
    cluster = SimpleNamespace(now=asyncio.get_running_loop().time, delays=QuotaDelays())
    return EventTransactions(SimpleNamespace(cluster=cluster), None)


def test_an_append_waits_for_a_writer_only_until_its_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def run() -> None:
        loop, asked = asyncio.get_running_loop(), asyncio.Event()

        async def begin_producer(*_: Any, **__: Any) -> None:
            asked.set()
            await asyncio.Event().wait()  # nobody answers

        monkeypatch.setattr(module, "WRITERS_MAX", 1)
        monkeypatch.setattr(transaction_calls, "begin_producer", begin_producer)
        appends = transactions()
        first = loop.create_task(appends.append(AppendGroup(), loop.time() + 30))
        await asked.wait()
        async with asyncio.timeout(100):
            with pytest.raises(RequestTimeout):
                await appends.append(AppendGroup(), loop.time() + 0.01)
        first.cancel()

    run_simulated(run())


def test_a_writer_that_was_fenced_is_not_used_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """No other client has its name, so an earlier request of its own must have fenced it."""
    names: list[str] = []

    async def begin_producer(_: Any, name: str, **__: Any) -> ProducerIdAndEpoch:
        names.append(name)
        if name == names[0]:
            raise ProducerFenced("Another producer has the transactional id.")
        return ProducerIdAndEpoch(1, 0)

    async def join(*_: Any) -> None: ...

    async def end(*_: Any, **__: Any) -> EndResult:
        return EndResult(True, "", 1, 1)

    async def run() -> None:
        loop = asyncio.get_running_loop()
        appends = transactions()
        assert await appends.append(AppendGroup(), loop.time() + 5) == {}

    monkeypatch.setattr(transaction_calls, "begin_producer", begin_producer)
    monkeypatch.setattr(transaction_calls, "join", join)
    monkeypatch.setattr(transaction_calls, "end", end)
    run_simulated(run())
    assert len(names) == 2


def test_a_cancelled_append_does_not_wait_for_a_silent_coordinator(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    names: list[str] = []
    joining, ended = asyncio.Event(), asyncio.Event()

    async def begin_producer(_: Any, name: str, **__: Any) -> ProducerIdAndEpoch:
        names.append(name)
        return ProducerIdAndEpoch(1, 0)

    async def join(*_: Any) -> None:
        if not joining.is_set():
            joining.set()
            await asyncio.Event().wait()

    async def end(*_: Any, committed: bool, **__: Any) -> EndResult:
        if not committed:
            await ended.wait()
        return EndResult(committed, "", 1, 1)

    async def run() -> None:
        loop = asyncio.get_running_loop()
        appends = transactions()
        first = loop.create_task(appends.append(AppendGroup(), loop.time() + 30))
        await joining.wait()
        first.cancel()
        await asyncio.wait({first}, timeout=15)
        assert first.cancelled()
        assert await appends.append(AppendGroup(), loop.time() + 5) == {}
        ended.set()

    monkeypatch.setattr(module, "ABORT_WAIT_S", 0.01)
    monkeypatch.setattr(transaction_calls, "begin_producer", begin_producer)
    monkeypatch.setattr(transaction_calls, "join", join)
    monkeypatch.setattr(transaction_calls, "end", end)
    run_simulated(run())
    assert len(set(names)) == 2, "a writer that still aborts is not used again"
