"""Tests what a scheduler does when its disk, its log or a receiver fails, and when nothing
happens."""

from __future__ import annotations

import asyncio
import random
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from aegis_cluster import errors
from aegis_cluster.broker.delayed import checks, planning, requests, scheduler, space, timetable
from aegis_cluster.broker.delayed.arrivals import BatchForwarder, append_to_topic
from aegis_cluster.broker.delayed.commands import DelayAnnotation
from aegis_cluster.broker.delayed.follower import TimetableReplica
from aegis_cluster.broker.index_file import IndexDamaged, IndexUnavailable
from aegis_cluster.broker.subscriptions import dispatcher, spilling
from aegis_cluster.limits import RECORD_EXTRA_BYTES_MAX
from aegis_cluster.wire.batch import batch_header, encode_batch
from aegis_cluster.wire.messages.delayed import SCHEDULE, CancelDelayed, Cancelled, ForwardBatch
from tests.broker.delayed.cluster import site_of
from tests.broker.delayed.model import batch_of, message

pytestmark = pytest.mark.slow


def nodes(count):
    return pytest.mark.parametrize("site", [count], indirect=True)


@pytest.fixture
def site(request):
    """One message waits for next year."""
    with site_of(nodes=getattr(request, "param", 1)) as site:
        site.distant = site.publish("distant", "400d")
        site.wait(2.5)
        yield site


@pytest.fixture
def rounds(monkeypatch):
    monkeypatch.setattr(planning, "plan_round", spy := Mock(wraps=planning.plan_round))
    return spy


def cancel(site, receipt):
    """Hand a cancel to the scheduler, and return the exchange that gets the answer."""
    topic, offset, stored_ms = receipt.id.split(":")
    request = CancelDelayed(topic=topic, offset=int(offset), stored_ms=int(stored_ms))
    site.scheduler.cancel(exchange := Mock(), request)
    return exchange


def answers(exchange):
    return [type(given) if name == "refuse" else given for name, (given,), _ in exchange.mock_calls]


def lose_replies(site, monkeypatch, is_lost):
    """Return the times of all tries whose reply was lost."""
    send, times = BatchForwarder.send, []

    def unanswered(forwarder, ship, batch, done):
        if is_lost(ship):
            times.append(site.world.now)
            send(forwarder, ship, batch, lambda _: done(errors.RequestTimeout("No reply.")))
        else:
            send(forwarder, ship, batch, done)

    monkeypatch.setattr(BatchForwarder, "send", unanswered)
    return times


# ---- rounds


def test_an_idle_scheduler_only_notes_the_time_and_an_empty_one_does_nothing(site, rounds):
    log = site.scheduler.partition.log
    before = log.last_index
    site.wait(21)
    assert (log.last_index - before, rounds.call_count) == (2, 2)
    site.world.scheduler.skip(400 * 86_400 * 10**6)
    site.wait(3)
    assert site.arrived() == ["distant"]
    before = log.last_index, rounds.call_count
    site.wait(21)
    assert (log.last_index, rounds.call_count) == before


def test_a_backlog_goes_out_at_its_time_without_waiting_for_ticks(site, monkeypatch):
    monkeypatch.setattr(planning, "BATCH_MESSAGES", 1)
    monkeypatch.setattr(timetable, "CHUNK_BYTES", 1)
    site.scheduler._batch_forwarder = forwarder = Mock(wraps=site.scheduler._batch_forwarder)

    async def publish(engine):
        await engine.create_topic("new", partitions=1)
        for number in range(20):
            await engine.publish("new", number, delay=0.5)

    site.do(publish)
    site.wait(0.4)
    assert site.arrived("new") == []
    site.wait(0.25)
    assert site.arrived("new") == list(range(20))
    assert forwarder.send.call_count == 20


def test_cancels_of_one_moment_get_one_answer_each(site, rounds, monkeypatch):
    monkeypatch.setattr(scheduler, "CANCELS_PER_ROUND", 2)
    receipts = [site.publish(number, delay) for number, delay in enumerate((9, 0, 9, 9, 0))]
    site.wait(1)
    exchanges = [cancel(site, receipt) for receipt in receipts]
    site.wait(0.2)
    assert list(map(answers, exchanges)) == [[Cancelled(n in (0, 2, 3))] for n in range(5)]
    assert max(len(call.kwargs["inputs"].cancels) for call in rounds.mock_calls) == 2


@nodes(3)
def test_a_leader_that_is_replaced_within_a_round_refuses_its_cancels(site):
    old = site.scheduler
    old.follower.run, run = Mock(), old.follower.run
    exchanges = [cancel(site, site.distant) for _ in range(2)]
    site.wait(0.2)
    (planned,) = old.follower.run.mock_calls
    site.leader_of("__later+").step_aside()
    site.wait(1)
    run(*planned.args)
    site.wait(1)
    assert list(map(answers, exchanges)) == [[errors.NotLeader]] * 2
    assert len(site.do(lambda engine: engine.list_delayed("mail"))) == 1


@nodes(3)
def test_a_scheduler_of_an_earlier_term_removes_no_reservation(site):
    old, node = site.scheduler, site.leader_of("__later+")
    while site.scheduler is old or site.leader_of("__later+") is not node:
        site.leader_of("__later+").step_aside()
        site.wait(2)
    log = site.do(lambda engine: engine.cluster.topic("mail", engine.deadline(None))).identity
    end = old.partition.log.end_offset
    old._reservations._remove(log, log, [("#may", 1)])
    site.wait(1)
    assert old.partition.log.end_offset == end
    site.scheduler._reservations._remove(log, log, [("#may", 1)])
    site.wait(1)
    assert old.partition.log.end_offset == end + 1


@nodes(3)
def test_a_leader_without_a_majority_neither_sends_nor_answers(site):
    site.publish("once", 0.2)
    old, others = site.scheduler, [n for n in site.world.nodes if n != site.leader_of("__later+")]
    old._batch_forwarder = Mock()
    for node in others:
        node.pause()
    exchange = cancel(site, Mock(id="mail:77:77"))
    site.wait(5)
    assert (old._batch_forwarder.send.called, exchange.reply.called) == (False, False)
    for node in others:
        node.resume()
    site.wait(5)
    assert (site.arrived(), exchange.refuse.call_count) == (["once"], 1)


def test_a_round_whose_frame_is_refused_is_repeated_after_a_pause(site, rounds, monkeypatch):
    site.publish("late", 0.5)
    site.wait(0.3)
    rounds.reset_mock()
    with monkeypatch.context() as patch:
        for name in ("append", "append_state_entry"):
            patch.setattr(
                type(site.scheduler.partition), name, Mock(side_effect=errors.DiskFull(""))
            )
        exchange = cancel(site, site.distant)
        site.wait(11)
    assert 50 < rounds.call_count <= 111
    site.wait(0.3)
    assert (site.arrived(), answers(exchange)) == (["late"], [errors.DiskFull])


@pytest.mark.parametrize("news", ["a cancel", "an arrival"])
def test_what_cannot_begin_a_round_at_once_is_taken_up_by_a_tick(site, news, rounds):
    site.scheduler._batch_forwarder = forwarder = Mock()
    site.publish("slow", 0)
    site.wait(2.5)
    rounds.reset_mock()
    site.scheduler._not_before_ms = site.shard.env.now_ms + 300
    cancel(site, site.distant) if news == "a cancel" else forwarder.send.call_args.args[2](None)
    site.wait(0.2)
    assert not rounds.called
    site.wait(0.3)
    assert len(site.do(lambda engine: engine.list_delayed("mail"))) == 1


def test_the_log_shrinks_although_its_first_message_still_waits(site, monkeypatch):
    monkeypatch.setattr(space, "SLACK_BYTES", 4_000)
    for number in range(20):
        site.publish(random.Random(number).randbytes(2_000), 0)
    site.wait(7)
    assert sum(segment.end for segment in site.scheduler.partition.log.segments) < 6_000
    site.scheduler.follower.timetable.file.delete()
    assert [w.id for w in site.do(lambda engine: engine.list_delayed("mail"))] == [site.distant.id]


# ---- outbox batches


def test_a_batch_without_a_reply_arrives_once_and_holds_up_no_other(
    site, rounds, monkeypatch, caplog
):
    site.do(lambda engine: engine.create_topic("other"))
    deaf = {site.shard.table.topics["mail"].partitions[0].log_id}
    tries = lose_replies(site, monkeypatch, lambda ship: ship.log in deaf)
    for payload, delay, topic in [(1, 0, "mail"), (2, 1, "mail"), (3, 12, "other")]:
        site.publish(payload, delay, topic)
    site.wait(9.5)
    assert "overdue" not in caplog.text
    site.wait(5.5)
    assert caplog.text.count("Messages for mail are overdue") == 1
    for earlier, later in pairwise(tries):
        least = 0.099 if earlier - tries[0] < 10.01 else 0.999
        assert least <= later - earlier < (0.25 if earlier - tries[0] < 9.99 else 1.15)
    assert (site.arrived(), site.arrived("other")) == ([1], [3])
    (count,) = site.do(lambda engine: engine.count_delayed())
    first, *_ = site.do(lambda engine: engine.list_delayed("mail"))
    assert (count.messages, round((count.next_due - first.due).total_seconds(), 1)) == (3, 0)
    deaf.clear()
    site.wait(1.5)
    assert (site.arrived(), site.scheduler._failing) == ([1, 2], {})


def test_a_topic_may_replace_the_timestamp_by_the_time_of_arrival():
    env, partition = Mock(), Mock(**{"time.now.return_value": 77})
    env.settings_of().kafka_configs = [("message.timestamp.type", "LogAppendTime")]
    append_to_topic(env, partition, batch_of([b"due"]), DelayAnnotation())
    assert batch_header(partition.append.call_args.args[0]).max_timestamp == 77


def test_a_batch_that_is_under_way_is_not_sent_again(site, rounds):
    site.scheduler._batch_forwarder = forwarder = Mock()
    for tries in (1, 2):
        for _ in range(2):
            site.publish("slow", 0)
            site.wait(1.2)
        rounds.reset_mock()
        site.wait(1)
        assert (forwarder.send.call_count, rounds.call_count) == (tries, 0)
        forwarder.send.call_args.args[2](errors.RequestTimeout("No reply."))


def test_a_deleted_topic_takes_its_messages_and_its_batch_along(site, monkeypatch, caplog):
    monkeypatch.setattr(planning, "ROUND_MESSAGES", 1)
    lose_replies(site, monkeypatch, lambda _: True)
    for delay in (0, 100):
        site.publish("doomed", delay)
    site.wait(1)
    site.do(lambda engine: engine.delete_topic("mail"))
    site.wait(1)
    assert (site.scheduler.state_machine.dropped, site.scheduler._failing) == (3, {})
    site.world.nodes[0].kill()
    site.world.nodes[0].start()
    site.wait(2)
    assert site.do(lambda engine: engine.count_delayed()) == []
    assert [text[:2] for text in caplog.messages if "are dropped" in text] == ["3 "]


def test_a_topic_that_this_node_does_not_know_yet_is_not_taken_for_deleted(site):
    batch, log_id = (
        batch_of([SCHEDULE.encode(message(value=b"early"))]),
        site.shard.table.next_log_id,
    )
    site.scheduler.take(batch, batch_header(batch), DelayAnnotation(target=log_id, topic="new"))
    BatchForwarder(site.shard.env).send(ForwardBatch(log_id, 1, 1, 1), batch, done := Mock())
    assert isinstance(done.call_args.args[0], errors.Unavailable)
    site.wait(2)
    site.do(lambda engine: engine.create_topic("new"))
    site.wait(0.3)
    assert len(site.arrived("new")) == 1


@pytest.mark.parametrize("lost", [0, 3])
def test_long_delays_of_a_queue_wait_here_unseen_and_return_once(lost, monkeypatch):
    monkeypatch.setattr(dispatcher, "SUBSCRIPTION_UNSETTLED_MAX", 12)
    monkeypatch.setattr(spilling, "LONG_MS", 500)
    send, tries = BatchForwarder.send, []

    def lossy(forwarder, ship, batch, done):
        tries.append(ship)
        if len(tries) > lost:
            site.world.scheduler.after(250_000, send, forwarder, ship, batch, done)
        else:
            done(errors.RequestTimeout("It was lost."))

    async def work(engine):
        await engine.publish_many("mail", range(30))
        async with engine.persistent_subscription("mail", "workers") as jobs:
            await asyncio.sleep(1)
            assert "__later+" not in next(site.world.nodes[0].running()).table.topics
            nacked = {}
            for _ in range(30):
                job = await anext(aiter(jobs))
                nacked[job.payload] = site.world.now
                await job.nack(5)
            assert (len(nacked), await engine.count_delayed()) == (30, [])
            while nacked:
                job = await anext(aiter(jobs))
                assert 5 <= site.world.now - nacked.pop(job.payload) < 9
                assert job.delivery_count == 2
                await job.ack()
            assert await jobs.poll(timeout=3) == []

    monkeypatch.setattr(BatchForwarder, "send", lossy)
    with site_of(nodes=1) as site:
        site.do(work)
    assert len(tries) - len({repr(ship) for ship in tries}) == lost


# ---- timetables


@nodes(3)
def test_followers_read_their_logs_in_a_few_chunks_and_keep_none_in_memory(site):
    follower = next(each for each in site.followers if not each.partition.leads)
    follower.timetable.follow = follow = Mock(wraps=follower.timetable.follow)
    for number in range(20):
        site.publish(number, "1h")
        site.wait(0.05)
    site.wait(3)
    assert [target.waiting for target in follower.timetable.targets().values()] == [21]
    assert 3 <= follow.call_count <= 7
    assert follower.partition.log.read_cached(follower.reached, follower.reached, 1) is None


@nodes(3)
@pytest.mark.parametrize("error", [IndexDamaged("it is torn"), IndexUnavailable("no room")])
def test_a_follower_mends_its_timetable_by_itself(site, error):
    follower = next(each for each in site.followers if not each.partition.leads)
    follower.timetable.follow = follow = Mock(wraps=follower.timetable.follow, side_effect=error)
    site.publish("next", "1h")
    site.wait(1.8)
    is_damaged = isinstance(error, IndexDamaged)
    assert (not follower.timetable.targets(), not follower.reached) == (is_damaged, is_damaged)
    assert is_damaged or follow.call_count == 2
    follow.side_effect = None
    site.wait(1.2)
    assert [target.waiting for target in follower.timetable.targets().values()] == [2]


def test_a_timetable_that_cannot_be_written_is_reported_and_throttles_writers(site, monkeypatch):
    monkeypatch.setattr(scheduler, "UNREAD_MESSAGES_MAX", 2)
    with monkeypatch.context() as patch:
        patch.setattr(timetable.Timetable, "follow", Mock(side_effect=IndexUnavailable("no room")))
        site.publish(1, 0), site.publish(2, 0)
        with pytest.raises(errors.AegisError, match="faster than they are sorted"):
            site.publish("refused", 0, timeout=1)
        with pytest.raises(errors.AegisError, match="no room"):
            site.do(lambda engine: engine.count_delayed(timeout=1))
        (problem,) = site.shard.later._report()
        assert "__later+/0 cannot be written: no room" in problem.pop("why")
        assert problem == {"group": site.scheduler.partition.log_id, "topic": "", "about": "disk"}
    site.publish(3, 0)
    site.wait(0.5)
    assert (site.arrived(), site.shard.later._report()) == ([1, 2, 3], [])


@nodes(3)
def test_a_replica_whose_log_cannot_be_read_is_repaired(site):
    old = site.scheduler.follower
    failures = iter([errors.CorruptLog("A frame has changed.")])
    follow = old.timetable.follow

    def fail_once(*arguments):
        for error in failures:
            raise error
        return follow(*arguments)

    old.timetable.follow = fail_once
    site.publish("kept", 0)
    site.wait(8)
    assert site.arrived() == ["kept"]
    assert old not in site.followers
    assert [each.reached for each in site.followers] == [site.scheduler.partition.applied] * 3


@pytest.mark.parametrize(
    "change", [{"integrity.is_usable": False}, {"log.is_being_replaced": True}, {"is_open": False}]
)
def test_nothing_counts_that_was_read_from_a_replica_that_is_replaced_meanwhile(change):
    env = Mock(now_ms=0, has=lambda partition: partition.is_open, **{"store.space.is_full": False})
    partition = Mock(applied=1, **{"log.is_being_replaced": False})
    follower = TimetableReplica(env, partition, Mock(follow=lambda *_: 1))
    follower.run(id, done := Mock())
    follower.tick()
    partition.configure_mock(**change)
    step, finish = env.transport.run_in_thread.call_args.args
    finish(step())
    follower.tick()
    done.assert_called_once_with(partition.not_leader())
    assert (follower.reached, env.transport.run_in_thread.call_count) == (0, 1)
    finish(errors.CorruptLog("Its files are gone."))
    assert not partition.integrity.unreadable.called


def test_the_timetable_goes_once_its_replica_has_left_the_node(site, tmp_path):
    later, env, old = site.shard.later, site.shard.env, site.scheduler.follower
    later._env = closed = Mock(metadata=env.metadata, partitions={}, context=env.context)
    closed.transport.run_in_thread.side_effect = lambda work, _: work()
    later._follow()
    assert old.timetable.targets()
    closed.context = Mock(me="no member", event_index=str(tmp_path / "events"))
    later._follow(), later._follow()
    assert (old.timetable.targets(), site.followers) == ({}, [])
    assert closed.transport.run_in_thread.call_count == 1
    (tmp_path / f"later-{old.partition.log_id}.sqlite").touch()
    later._absent.clear()  # as after a restart
    later._follow()
    assert not list(tmp_path.iterdir())


def test_a_long_list_comes_in_pages(site, monkeypatch):
    monkeypatch.setattr(requests, "PAGE_BYTES", 1)
    site.publish(2, "2h"), site.publish(1, "1h")
    listed = site.do(lambda engine: engine.list_delayed("mail"))
    assert [waiting.message.payload for waiting in listed] == [1, 2, "distant"]


# ---- batches that our own client would not send


def test_a_node_checks_each_batch_itself(site, monkeypatch):
    site.do(lambda engine: engine.create_topic("table", cleanup="compact", max_message_size=100))
    site.do(lambda engine: engine.create_topic("events", kind="eventstore"))
    env, partition, most = site.shard.env, site.scheduler.partition, 100 + RECORD_EXTRA_BYTES_MAX
    good = SCHEDULE.encode(message(key=b""))

    def batch(topic=b"table", key=b"k", **fields):
        return batch_of([good, SCHEDULE.encode(message(key=key, **fields))], topic)

    headers = [("é", b"vv"), ("n", None)]
    largest = batch(value=bytes(most - 6), headers=headers, log=env.metadata.next_log_id - 1)
    target = env.metadata.topics["table"].partitions[0].log_id
    assert checks.admit(env, partition, largest) == DelayAnnotation(target=target, topic="table")
    for error, wrong in [
        (errors.MessageTooLarge, batch(value=bytes(most - 5), headers=headers)),
        (errors.Refused, batch(b"mail", headers=[("h", b"")] * 70_000)),
        (errors.KeyRequired, batch(key=None)),
        (errors.NotReady, batch(log=env.metadata.next_log_id)),
        (errors.TopicNotFound, batch(b"absent")),
        (errors.TopicNotFound, batch(None)),
        (errors.Refused, batch(b"events")),
        (errors.InvalidBatch, batch(b"\xff")),
        (errors.InvalidBatch, batch_of([None], b"mail")),
        (errors.InvalidBatch, encode_batch([(0, key, good, []) for key in (b"mail", b"table")])),
    ]:
        with pytest.raises(error):
            checks.admit(env, partition, wrong)
    with pytest.raises(errors.InvalidBatch, match="do not belong"):
        checks.admit(env, SimpleNamespace(name=("__later+", 1)), largest)
    with pytest.raises(errors.DiskFull):
        checks.admit(Mock(**{"store.space.is_full": True}), partition, largest)
