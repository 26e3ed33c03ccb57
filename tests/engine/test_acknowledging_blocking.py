"""A consumer group commits the messages that were handled, also in programs without asyncio."""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import pytest

from aegis_cluster import AckMode, Offset, SubscribeConfig, TopicPartition, sync
from tests.waiting import WAIT_MAX_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

AUTO = SubscribeConfig(group_id="g", start=Offset.EARLIEST, ack_mode=AckMode.AUTO)
FIRST = TopicPartition("t", 0)


@pytest.fixture
def engine(tmp_path: Any) -> Iterator[sync.StreamingEngine]:
    with sync.StreamingEngine.open(tmp_path, request_timeout=WAIT_MAX_S) as engine:
        engine.create_topic("t")
        engine.publish_many("t", range(3))
        yield engine


def polled(subscriber: sync.Subscriber) -> list[Any]:
    return [message.payload for message in subscriber.poll(timeout=WAIT_MAX_S)]


def stepped(subscriber: sync.Subscriber) -> list[Any]:
    return [next(subscriber).payload for _ in range(3)]


def batched(subscriber: sync.Subscriber) -> list[Any]:
    values: list[Any] = next(subscriber.batches()).values
    return values


@pytest.mark.parametrize("take", [polled, stepped, batched])
def test_commit_and_a_normal_end_cover_all_delivered_messages(
    engine: sync.StreamingEngine, take: Callable[[sync.Subscriber], list[Any]]
) -> None:
    with engine.subscribe("t", AUTO) as subscriber:
        assert take(subscriber) == [0, 1, 2]
        subscriber.commit()
        assert engine.group("g").positions() == {FIRST: 3}
        engine.publish_many("t", range(3))
        assert take(subscriber) == [0, 1, 2]
    assert engine.group("g").positions() == {FIRST: 6}


@pytest.mark.parametrize("has_block", [True, False])
def test_an_exception_commits_no_messages(engine: sync.StreamingEngine, has_block: bool) -> None:
    subscriber = engine.subscribe("t", AUTO)
    with suppress(ZeroDivisionError):
        if has_block:
            with subscriber:
                assert polled(subscriber) == [0, 1, 2]
                raise ZeroDivisionError
        try:
            assert polled(subscriber) == [0, 1, 2]
            raise ZeroDivisionError
        finally:
            subscriber.close()
    assert engine.group("g").positions() == {FIRST: 0}


def test_messages_in_hand_of_another_thread_are_not_committed(engine: sync.StreamingEngine) -> None:
    has_one, goes_on = threading.Event(), threading.Event()

    def work(subscriber: sync.Subscriber) -> None:
        assert next(subscriber).payload == 0
        assert next(subscriber).payload == 1
        has_one.set()
        goes_on.wait()

    with engine.subscribe("t", AUTO) as reader:
        thread = threading.Thread(target=work, args=(reader,))
        thread.start()
        assert has_one.wait(WAIT_MAX_S)
    goes_on.set()
    thread.join()
    assert engine.group("g").positions() == {FIRST: 1}


def test_messages_of_an_interrupted_call_are_not_committed(
    engine: sync.StreamingEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ctrl-C interrupts the call before the program gets its messages."""
    with engine.subscribe("t", AUTO) as subscriber:
        run: Any = subscriber._portal.run

        def interrupted(work: Any) -> None:
            run(work)
            raise KeyboardInterrupt

        with monkeypatch.context() as patch:
            patch.setattr(subscriber._portal, "run", interrupted)
            with pytest.raises(KeyboardInterrupt):
                subscriber.poll(timeout=WAIT_MAX_S)
        subscriber.commit()
        assert engine.group("g").positions() == {FIRST: 0}
    assert engine.group("g").positions() == {FIRST: 0}
