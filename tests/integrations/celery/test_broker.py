"""Locks, delays and routing, in simulated time."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest

from aegis_cluster.client.message import from_ms, now_ms
from aegis_cluster.client.subscriptions.persistent import PersistentSubscription
from aegis_cluster.errors import Misuse, RequestTimeout, SubscriptionNotFound
from aegis_cluster.integrations.celery import queues
from aegis_cluster.integrations.celery.broker import Broker
from aegis_cluster.integrations.celery.envelope import Envelope
from aegis_cluster.integrations.celery.large_values import LargeValues
from aegis_cluster.integrations.celery.ranking import ConsumedQueue, choose
from aegis_cluster.testing.simulator.scheduler import SECOND
from tests.engine.outbox_batches import hold_outbox_batches

pytestmark = pytest.mark.slow


def task(name, priority=None, **headers):
    return Envelope(
        name.encode(),
        None,
        None,
        {"task": "t", **headers},
        {"priority": priority, "delivery_info": {}},
    )


class Consumer:
    """Takes what a channel with this prefetch count would."""

    def __init__(self, prefetch):
        self.prefetch, self.held, self.seen, self.sources = prefetch, {}, [], []

    async def start(self, broker, *queues):
        for queue in queues:
            self.sources.append(await broker.consume(queue, self.capacity, self.take, "4s"))
        return self

    def capacity(self):
        return self.prefetch - len(self.held)

    def take(self):
        for source in self.sources:
            while self.capacity() > 0 and (message := source.take()) is not None:
                self.seen.append(name := source.envelope_of(message).body.decode())
                self.held[name] = source, message
        self.notify_capacity()

    def notify_capacity(self):
        for source in self.sources:
            getattr(source, "notify_capacity", lambda: None)()

    def settle(self, name, *, requeue=False):
        source, message = self.held.pop(name)
        source.settle(message, requeue=requeue)
        self.take()


@pytest.fixture
def run(place):
    def with_broker(work):
        async def opened():
            async with place.new_engine() as engine:
                return await work(Broker(engine, "celery"))

        return place.run(opened())

    return with_broker


async def send(broker, *names, queue="q"):
    for name in names:
        await broker.publish("", queue, task(name))


def test_tasks_of_a_new_queue_outlive_the_retention_before_the_first_worker(run):
    async def work(broker):
        await send(broker, "old")
        await broker._engine.alter_topic("celery.q", retention="1s")
        await asyncio.sleep(10)
        consumer = await Consumer(5).start(broker, "q")
        await asyncio.sleep(3)
        assert consumer.seen == ["old"]
        await consumer.sources[0].close()

    run(work)


def test_each_task_is_settled_by_itself_and_stays_locked_until_then(run):
    async def work(broker):
        await send(broker, *"abcde")
        first = await Consumer(5).start(broker, "q")
        await asyncio.sleep(3)
        second = await Consumer(5).start(broker, "q")
        await asyncio.sleep(15)
        first.settle("d")
        await first.sources[0].stop()  # a warm shutdown
        first.settle("e", requeue=True)
        await asyncio.sleep(15)
        assert (first.seen, second.seen) == (list("abcde"), ["e"])
        first.settle("b")
        await first.sources[0].close()
        await asyncio.sleep(3)
        assert sorted(second.seen) == ["a", "c", "e"]

    run(work)


def test_a_worker_that_reconnects_does_not_create_its_deleted_subscription_again(run):
    async def work(broker):
        await send(broker, "finished")
        consumer = await Consumer(5).start(broker, "q")
        await asyncio.sleep(3)
        consumer.settle("finished")
        await asyncio.sleep(3)
        subscription = broker._engine.persistent_subscription("celery.q", "celery", start="latest")
        await subscription.delete()
        await asyncio.sleep(3)
        assert isinstance(consumer.sources[0].failure, SubscriptionNotFound)
        await consumer.sources.pop().close()
        with pytest.raises(SubscriptionNotFound, match="was deleted while this worker ran"):
            await consumer.start(broker, "q")
        await subscription.create()
        await consumer.start(broker, "q")
        await send(broker, "new")
        await asyncio.sleep(3)
        assert consumer.seen == ["finished", "new"]
        await consumer.sources[0].close()

    run(work)


def test_a_worker_that_reconnects_creates_a_deleted_topic_again(place):
    async def work():
        async with place.new_engine() as engine, place.new_engine() as operator:
            broker = Broker(engine, "celery")
            first = await Consumer(5).start(broker, "q")
            await operator.delete_topic("celery.q")
            await asyncio.sleep(15)
            assert first.sources[0].failure is not None
            await first.sources[0].close()
            await broker.reach(None)
            second = await Consumer(5).start(broker, "q")
            await send(broker, "a")
            await asyncio.sleep(3)
            assert second.seen == ["a"]

    place.run(work())


def test_a_busy_worker_hoards_nothing_of_its_other_queues(run):
    async def work(broker):
        for queue in "xyz":
            await send(broker, queue, queue=queue)
        busy = await Consumer(1).start(broker, *"xyz")
        await asyncio.sleep(2)
        idle = await Consumer(9).start(broker, *"xyz")
        await asyncio.sleep(2)
        assert (len(busy.seen), sorted(busy.seen + idle.seen)) == (1, list("xyz"))

    run(work)


def test_a_large_task_with_a_priority_can_be_retried_later(run):
    async def work(broker):
        eta = from_ms(now_ms()) + timedelta(seconds=1)
        name = "x" * 4_100_000
        await broker.publish("", "q", task(name, 9, eta=eta.isoformat(), id="big"))
        consumer = await Consumer(5).start(broker, "q")
        await asyncio.sleep(10)
        assert list(map(len, consumer.seen)) == [len(name)]

    run(work)


def test_a_message_of_any_size_arrives_and_leaves_no_chunks(run):
    async def work(broker):
        name = "x" * 8_500_000
        await send(broker, name)
        consumer = await Consumer(1).start(broker, "q")
        await asyncio.sleep(10)
        assert list(map(len, consumer.seen)) == [len(name)]
        reference = consumer.held[name][1].payload
        consumer.settle(name)
        await asyncio.sleep(3)
        assert await LargeValues(broker._engine.session, "celery.q").join(reference) is None

    run(work)


async def work_off(consumer, count):
    """Finish one task a second."""
    while len(consumer.seen) < count:
        await asyncio.sleep(1)
        for name in list(consumer.held):
            consumer.settle(name)
    return consumer.seen


@pytest.mark.parametrize("earlier", [0, 2, 12])
def test_a_countdown_passes_later_tasks_and_no_earlier_ones(run, earlier):
    async def work(broker):
        await send(broker, *(f"earlier {number}" for number in range(earlier)))
        eta = (from_ms(now_ms()) + timedelta(seconds=6)).isoformat()
        for name in "ab":
            await broker.publish("", "q", task(name, eta=eta))
        await send(broker, *(f"later {number}" for number in range(20)))
        return await work_off(await Consumer(1).start(broker, "q"), earlier + 22)

    seen = run(work)
    first = seen.index("a")
    assert max(4, earlier) <= first <= max(8, earlier)
    assert (seen[first + 1], len(set(seen))) == ("b", len(seen))


@pytest.mark.parametrize(("exchange", "key"), [("jobs", "feed.new"), ("", "q")])
def test_another_process_knows_the_direction_of_a_queues_priorities(run, exchange, key):
    async def declare(broker):
        broker.kinds["jobs"] = "topic"
        await broker.declare("q", {"x-max-priority": 10}, exclusive=False, auto_delete=False)
        await broker.bind("q", "jobs", "feed.#")

    async def work(broker):
        for number, priority in enumerate((1, 9, 1, 9)):
            await broker.publish(exchange, key, task(f"{priority}-{number}", priority))
        seen = await work_off(await Consumer(1).start(broker, "q"), 4)
        await broker.bindings.all()
        return seen, broker.bindings.highest("q")

    run(declare)
    # This worker has declared the queue without the option, which ends it.
    assert run(work) == (["9-1", "9-3", "1-0", "1-2"], 0)


@pytest.mark.parametrize(
    ("strategy", "priorities", "order"),
    [
        ("round_robin", (9, 0), "aaaazzzz"),
        ("round_robin", (3, 9), "zzzzaaaa"),
        ("priority", (0, 0), "zzzzaaaa"),
        ("priority", (9, 0), "aaaazzzz"),
        ("sorted", (0, 0), "aaaazzzz"),
    ],
)
def test_the_order_across_queues_is_that_of_redis(run, strategy, priorities, order):
    async def work(broker):
        for queue, priority in zip("za", priorities, strict=True):
            for _ in range(4):
                await broker.publish("", queue, task(queue, priority))
        busy, woken, seen = [], asyncio.Event(), ""
        candidates = [
            ConsumedQueue(
                queue, n, await broker.consume(queue, lambda: 1 - len(busy), woken.set, None)
            )
            for n, queue in enumerate("za")
        ]
        while len(seen) < len(order):
            woken.clear()
            if (chosen := choose(candidates, strategy)) is None:
                await woken.wait()
                continue
            candidates.append(candidate := candidates.pop(chosen))
            busy.append(candidate.source.take())
            seen += candidate.queue
            await asyncio.sleep(0.3)
            candidate.source.settle(busy.pop(), requeue=False)
            candidates[0].source.notify_capacity()
        return seen

    assert run(work) == order


def test_an_eta_waits_in_the_cluster_and_arrives_once(place, run):
    async def schedule(broker):
        eta = from_ms(now_ms()) + timedelta(days=30)
        await broker.publish("", "q", task("aware", eta=eta.isoformat()))
        await broker.publish("", "q", task("naive", eta=eta.replace(tzinfo=None).isoformat()))
        await broker.publish("", "q", task("never", eta="9999-01-01T00:00:00+00:00"))
        await broker.publish("", "q", task("past", eta="2001-01-01T00:00:00+02:00"))
        await broker.publish("", "q", task("in line", eta=eta.isoformat()))

    async def arrived(broker):
        consumer = await Consumer(9).start(broker, "q")
        await asyncio.sleep(10)
        for name in consumer.seen:
            consumer.settle(name)
        await consumer.sources[0].close()
        return sorted(consumer.seen)

    run(schedule)
    for days, names in (0, ["past"]), (29, []), (2, ["aware", "in line", "naive"]), (1, []):
        place.world.scheduler.skip(days * 86_400 * SECOND)
        assert run(arrived) == names


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_a_revocation_lasts_until_its_task_is_due(place, run, monkeypatch, serializer):
    from celery.worker import state
    from kombu.serialization import dumps

    def delayed(name):
        return task(name, id=name, eta=(from_ms(now_ms()) + timedelta(days=30)).isoformat())

    async def revoke(broker):
        await broker.publish("", "q", task("backlog", id="backlog"))  # the others wait in line
        for name in ("revoked", "kept"):
            await broker.publish("", "q", delayed(name))
        ids = ["backlog", "revoked", "reused", "step"]
        command = {"method": "revoke", "arguments": {"task_id": ids}}
        kind, encoding, body = dumps(command, serializer)
        body = body.encode() if isinstance(body, str) else body
        await broker.publish("celery.pidbox", "", Envelope(body, kind, encoding, {}, {}))

    async def send_later(broker):
        await broker.publish("", "q", task("reused", id="reused"))
        await broker.publish("", "q", task("step", id="step", parent_id="kept"))

    async def arrived(broker):
        consumer = await Consumer(9).start(broker, "q")
        await asyncio.sleep(10)
        for name in consumer.seen:
            consumer.settle(name)
        await consumer.sources[0].close()
        return sorted(consumer.seen)

    monkeypatch.setattr(state, "revoked", set())
    run(revoke)
    assert (run(arrived), state.revoked) == (["backlog"], {"backlog"})
    place.world.scheduler.skip(31 * 86_400 * SECOND)
    run(send_later)
    assert run(arrived) == ["kept", "reused", "revoked", "step"]
    assert state.revoked == {"backlog", "revoked", "step"}


def test_a_purge_takes_delayed_tasks_and_spares_running_ones(run):
    async def work(broker):
        await broker.publish("", "q", task("d", eta="2999-01-01T00:00:00+00:00"))
        await send(broker, *"abc")
        consumer = await Consumer(1).start(broker, "q")
        await asyncio.sleep(3)
        assert [await broker.size(name) for name in ("q", "other")] == [2, None]
        assert [await broker.purge("q"), await broker.purge("q")] == [3, 0]
        consumer.settle("a", requeue=True)
        await asyncio.sleep(3)
        assert consumer.seen == ["a", "a"]

    run(work)


def test_a_purge_takes_a_delayed_task_that_was_just_acknowledged(run, monkeypatch):
    async def work(broker):
        await broker.declare("q", {"x-max-priority": 9}, exclusive=False, auto_delete=False)
        hold_outbox_batches(monkeypatch, 5)
        await broker.publish("", "q", task("a", 9, eta="2999-01-01T00:00:00+00:00"))
        assert await broker.purge("q") == 1

    run(work)


def test_a_slow_cluster_is_not_taken_for_an_empty_queue(run, monkeypatch):
    monkeypatch.setattr(queues, "ARRIVAL_S", 1e-6)

    async def work(broker):
        for name, priority in ("a", 0), ("b", 5), ("c", 9), ("d", 9):
            await broker.publish("", "q", task(name, priority))
        reader = await broker.fetch_one("q", None)
        assert reader.take() is not None
        await reader.close()
        assert [await broker.purge("q"), await broker.size("q")] == [4, 0]

    run(work)


def test_a_purge_that_gets_no_tasks_says_so(run, monkeypatch):
    async def nothing(*_):
        await asyncio.Event().wait()

    async def work(broker):
        await send(broker, "a")
        monkeypatch.setattr(PersistentSubscription, "poll", nothing)
        with pytest.raises(RequestTimeout, match=r"wait in celery\.q have not arrived"):
            await broker.purge("q")

    run(work)


def test_urgent_tasks_overtake(run):
    async def work(broker):
        await broker.declare("q", {"x-max-priority": 9}, exclusive=False, auto_delete=False)
        for name, priority in ("low", None), ("normal", 3), ("high", 9):
            await broker.publish("", "q", task(name, priority))
        consumer = await Consumer(1).start(broker, "q")
        for _ in range(3):
            await asyncio.sleep(5)
            consumer.settle(consumer.seen[-1])
        assert consumer.seen == ["high", "normal", "low"]

    run(work)


def test_a_sender_follows_the_bindings_of_other_processes(place):
    async def work():
        async with place.new_engine() as first, place.new_engine() as other:
            worker, sender = Broker(first, "celery"), Broker(other, "celery")
            worker.kinds |= {"feeds": "topic", "all": "fanout"}
            for queue, exchange, key, auto_delete in (
                ("images", "feeds", "image.#", False),
                ("shared", "direct", "key", True),
                ("bcast", "all", "", True),
            ):
                await worker.declare(queue, {}, exclusive=False, auto_delete=auto_delete)
                await worker.bind(queue, exchange, key)
            consumer = await Consumer(9).start(worker, "images", "shared", "bcast")
            for exchange, key in (
                ("feeds", "image.png"),
                ("direct", "key"),
                ("all", "any"),
            ):
                await sender.publish(exchange, key, task(key, id=key))
            await worker.unbind("images", "feeds", "image.#")
            for key in ("text", "image.gif"):
                with pytest.raises(Misuse, match="no queue is bound"):
                    await sender.publish("feeds", key, task(key, id=key))
            await asyncio.sleep(3)
            return sorted(consumer.seen), await first.list_topics()

    seen, topics = place.run(work())
    assert seen == ["any", "image.png", "key"]
    assert topics == ["celery._bindings", "celery._exchange.all", "celery.images", "celery.shared"]
