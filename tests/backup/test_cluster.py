"""Backups of a simulated cluster, in cases that are set up one by one."""

from __future__ import annotations

import asyncio
import itertools
import random
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from msgspec.structs import astuple

from aegis_cluster import StreamingEngine
from aegis_cluster.backup import create, cut, log_copy, notice
from aegis_cluster.backup import remove as removing
from aegis_cluster.backup.create import create_backup
from aegis_cluster.backup.cut import ask_shard
from aegis_cluster.backup.reader import backup_names
from aegis_cluster.backup.summary import summary_of
from aegis_cluster.backup.verify import verify_backups
from aegis_cluster.broker.maintenance import backups, compaction
from aegis_cluster.client.message import Message
from aegis_cluster.errors import (
    Forbidden,
    NotReady,
    PeerViolation,
    RequestTimeout,
)
from aegis_cluster.ids import METADATA_LOG, Member
from aegis_cluster.storage.types import LOG_BEGIN
from aegis_cluster.testing import simulated
from aegis_cluster.testing.simulator.memory_archive import MemoryArchive
from aegis_cluster.wire.messages.backups import (
    CutLogs,
    HoldLogs,
    LogCut,
    PinLogs,
    ReadFrames,
    ReadState,
    ShardCut,
)
from aegis_cluster.wire.protocol import Api
from tests.places import run_simulated

pytestmark = pytest.mark.usefixtures("quiet")
RNG = random.Random(0)


class ArchivedCluster:
    """A cluster and its archive."""

    def __init__(self, world, monkeypatch):
        self.world, self.archive = world, MemoryArchive()
        self.on_step = lambda _: None
        """Gets each request of a backup, and the name of each file that it changes."""
        self.archive.before_change = lambda name: self.on_step(name)

        async def ask(*arguments):
            if seconds := self.on_step(arguments[2]):
                await asyncio.sleep(seconds)
                arguments = (*arguments[:3], arguments[3] + seconds)
            return await ask_shard(*arguments)

        for module in (cut, create):
            monkeypatch.setattr(module, "ask_shard", ask)

    async def _connected(self, work):
        async with StreamingEngine.connect(self.world.bootstrap) as engine:
            return await work(engine)

    def do(self, work):
        return self.world.run(self._connected(work))

    def start(self, work):
        return self.world.start(self._connected(work))

    def fill(self, count, key=lambda _: None):
        async def publish(engine):
            for number in range(count):
                await engine.publish("orders", RNG.randbytes(1_000), key=key(number))

        self.do(publish)

    async def backup(self, engine):
        return summary_of(await create_backup(engine.cluster, self.archive, timeout_s=10))

    def wait(self, seconds):
        self.world.run(asyncio.sleep(seconds))

    def leader(self):
        nodes = self.world.nodes
        return next(
            n for n in nodes for _, p in n.partitions() if p.is_ready_leader and not p.is_internal
        )

    @property
    def is_pinned(self):
        return any(shard.env.is_pinned for node in self.world.nodes for shard in node.running())

    def is_whole(self):
        return not any(verify_backups(self.archive).values())


@pytest.fixture
def site(monkeypatch):
    monkeypatch.setattr(log_copy, "RUN_BYTES", 4_000)
    monkeypatch.setattr(backups, "FRAMES_BYTES", 8_000)
    with simulated() as world:
        yield ArchivedCluster(world, monkeypatch)


def orders(site, **settings):
    site.do(lambda engine: engine.create_topic("orders", **{"partitions": 1, **settings}))


def test_a_second_backup_from_another_leader_writes_little(site):
    orders(site)
    site.fill(100)
    first = site.do(site.backup)
    site.leader().kill()
    site.fill(1)
    assert site.do(site.backup).written_bytes < first.written_bytes / 20
    assert site.is_whole()


def test_a_compaction_between_two_backups_does_not_enlarge_the_second(site, monkeypatch):
    orders(site, cleanup="compact")
    with monkeypatch.context() as patch:
        patch.setattr(compaction.Compaction, "_begin", lambda *_: False)
        site.fill(100, key=lambda number: str(number - (number % 4 == 1)))
        first = site.do(site.backup)
    site.fill(1, key=str)
    site.wait(6)
    assert any(shard.compaction.last_pass(p) for shard in site.leader().running()
        for p in shard.env.partitions.values())  # fmt: skip
    assert site.do(site.backup).written_bytes < first.written_bytes / 20


def test_a_large_state_is_not_written_again_for_a_few_frames(site):
    """Each producer leaves more in the state than in the log."""
    orders(site)

    def publish(count):
        async def from_many(engine):
            for _ in range(count):
                async with engine.producer() as producer:
                    await producer.send("orders", Message(payload=b""))

        site.do(from_many)

    def state():
        return site.do(lambda e: create_backup(e.cluster, site.archive, timeout_s=9)).logs[-1].state

    publish(50)
    first = state()
    publish(1)
    assert state() == first
    publish(20)
    assert state().state_index > first.state_index


def test_many_small_backups_do_not_leave_as_many_files(site, monkeypatch):
    monkeypatch.setattr(log_copy, "SHORT_RUNS_MAX", 2)
    monkeypatch.setattr(log_copy, "RUN_BYTES", 100_000)
    orders(site)
    for _ in range(5):
        site.fill(1)
        manifest = site.do(lambda engine: create_backup(engine.cluster, site.archive, timeout_s=9))
        assert len(manifest.logs[-1].runs) <= 2
    assert site.is_whole()


@pytest.mark.parametrize("is_noticed", [False, True])
def test_a_command_that_dies_in_its_hold_stops_writes_for_under_a_second(site, is_noticed):
    orders(site)
    ended = []

    def end():
        """Simulated shards do not learn by themselves that a connection has closed."""
        command.kill()
        for shard in (shard for node in site.world.nodes for shard in node.running()):
            for pin in list(shard.backups._pins.values()) if is_noticed else ():
                shard.client_gone(*pin.client)

    def end_before_the_cut(step):
        if isinstance(step, CutLogs):
            ended.append(site.world.now)
            site.world.scheduler.after(0, end)
            return 1
        return 0

    async def longest_write(engine):
        times = [site.world.now]
        while not ended or site.world.now < ended[0] + 1:
            await engine.publish("orders", 1)
            times.append(site.world.now)
            await asyncio.sleep(0.03)
        return max(later - earlier for earlier, later in itertools.pairwise(times))

    site.on_step, command = end_before_the_cut, site.start(site.backup)
    assert site.do(longest_write) == pytest.approx(0 if is_noticed else 0.45, abs=0.15)
    site.wait(0 if is_noticed else 15)
    assert not site.is_pinned


def test_retention_waits_for_a_slow_backup_and_then_goes_on(site):
    orders(site, retention="3s")
    site.fill(30)
    cuts = set()

    def slowly(step):
        if isinstance(step, ReadFrames):
            cuts.add(step.cut)
            return 3
        return 0

    site.on_step = slowly
    assert site.do(site.backup).size_bytes > 30_000
    assert len(cuts) == 1
    site.wait(3)
    assert all(len(p.log.segments) == 1 for _, p in site.leader().partitions())


def test_a_new_leader_that_has_compacted_since_the_cut_makes_the_backup_take_another(site):
    orders(site, cleanup="compact")
    site.fill(6, key=str)
    leader, cuts = site.leader(), set()

    async def replace_values(engine):
        for node in site.world.nodes:
            for shard in node.running() if node is not leader else ():
                shard.env.registry.handlers[Api.BACKUP_PIN] = refuse_as_busy
                shard.client_gone(*pin_of(shard).client)
        for number in range(30):
            await engine.publish("orders", RNG.randbytes(1_000), key=str(number % 3))
        await asyncio.sleep(7)
        for node in site.world.nodes:
            for shard in node.running():
                shard.env.registry.handlers[Api.BACKUP_PIN] = handlers[shard]
        leader.step_aside()

    def stall_once(step):
        if isinstance(step, ReadFrames):
            is_first = not cuts
            cuts.add(step.cut)
            if is_first:
                site.start(replace_values)
                return 8
        return 0

    shards = [shard for node in site.world.nodes for shard in node.running()]
    handlers = {shard: shard.env.registry.handlers[Api.BACKUP_PIN] for shard in shards}
    site.on_step = stall_once
    site.do(site.backup)
    assert len(cuts) == 2


def pin_of(shard):
    (pin,) = shard.backups._pins.values()
    return pin


def refuse_as_busy(_):
    raise NotReady("Not now.")


@pytest.mark.parametrize("made_again", [(), ("orders",)])
def test_a_topic_that_is_deleted_meanwhile_is_not_in_the_backup(site, made_again):
    orders(site)
    site.fill(30)

    async def change(engine):
        await engine.delete_topic("orders")
        for name in made_again:
            await engine.create_topic(name)

    def delete(step):
        if isinstance(step, ReadFrames) and step.first > 1:
            site.on_step = lambda _: None
            site.start(change)
            return 1
        return 0

    site.on_step = delete
    taken = site.do(site.backup)
    assert (taken.topics, taken.size_bytes < 3_000) == (made_again, True)


def test_a_partition_without_a_leader_is_named(site):
    orders(site, partitions=3, replication_factor=1)
    site.world.nodes[2].kill()
    with pytest.raises(RequestTimeout, match=r"orders/\d has no leader that answers.*node-3"):
        site.do(site.backup)
    assert not site.archive.files
    assert not site.is_pinned


def test_a_leader_counts_only_if_a_majority_has_its_term():
    members = [Member(node, "first") for node in (1, 2, 3)]

    def leaders(*terms):
        """Node 1 believes that it leads term 1."""
        led = LogCut(7, "orders", 0, 1, members, LOG_BEGIN, LOG_BEGIN, 0, 0, 0, 0)
        cuts = [
            ShardCut(m, 0, 3, [], {7: term}, []) for m, term in zip(members, terms, strict=False)
        ]
        cuts[0].led.append(led)
        return list(cut._true_leaders({str(shard.member): shard for shard in cuts}))

    assert leaders(1, 1) == leaders(1, 1, 2) == [7]
    assert leaders(1) == leaders(1, 2) == leaders(1, 2, 2) == []


def test_a_cut_has_the_logs_that_the_controller_knows_and_nobody_knows_more():
    me, cutter = Member(1, "first"), cut.CutCoordinator(Mock(**{"metadata.topics": {}}))

    def judge(logs, index=5, voters=(me,)):
        led = [LogCut(n, "t", 0, 1, voters, LOG_BEGIN, LOG_BEGIN, 0, 0, 0, 0) for n in logs]
        controller = ShardCut(me, 5, 3, [7], dict.fromkeys(logs, 1), led)
        return list(
            cutter._consistent_logs({"a": controller, "b": ShardCut(me, index, 3, [], {}, [])})
        )

    assert judge([METADATA_LOG, 7, 8]) == judge([7, METADATA_LOG], 4) == [METADATA_LOG, 7]
    for says, *wrong in [
        ("__cluster/0 has no leader", [7]),
        ("__cluster/0 has no leader", [METADATA_LOG, 7], 5, (me, Member(2, "first"))),
        ("Log 7 has no leader", [METADATA_LOG]),
        ("change all the time", [METADATA_LOG, 7], 6),
    ]:
        with pytest.raises(NotReady, match=says):
            judge(*wrong)
    with pytest.raises(PeerViolation):
        cut.decode_part(Mock(parts=[b"?"]), ShardCut)


def refuse(site, kind, error, times=1_000):
    """Let the first requests of a kind fail. Returns a list that gets all of that kind."""
    seen = []

    def step(request):
        if isinstance(request, kind):
            seen.append(request)
            if len(seen) <= times:
                raise error

    orders(site)
    site.on_step = step
    return seen


def test_holds_grow_longer_while_shards_answer_too_late(site):
    holds = refuse(site, HoldLogs, RequestTimeout("Too late."), times=3 * 6)
    site.do(site.backup)
    assert [hold[-1] for hold in map(astuple, holds[::3])] == [
        400,
        400,
        400,
        800,
        1_600,
        *[cut.HOLD_MS_MAX] * 2,
    ]


@pytest.mark.parametrize(
    ("kind", "error", "says"),
    [
        (ReadState, NotReady("Gone."), "20 times.* its leader did not keep its state"),
        (ReadFrames, log_copy.LogDiverged(), "20 times.* its frames have changed"),
        (ReadState, Forbidden("Not you."), "^Not you"),
        (PinLogs, NotReady("Too many."), r"No backup was taken\. Too many"),
    ],
)
def test_a_backup_that_is_refused_again_and_again_gives_up_with_the_reason(site, kind, error, says):
    refuse(site, kind, error)
    with pytest.raises((RequestTimeout, Forbidden), match=says):
        site.do(site.backup)
    assert (backup_names(site.archive), site.is_pinned) == ([], False)


def test_a_backup_shows_as_a_lease_while_it_runs(monkeypatch):
    async def main():
        async with notice.holding_backup_lease(None):
            await asyncio.sleep(1)
            assert not lease.__aexit__.called
        assert lease.__aexit__.called

    lease = MagicMock(**{"__aenter__.return_value.lost": asyncio.Event().wait})
    monkeypatch.setattr(notice.Leases, "acquire", acquire := AsyncMock(return_value=lease))
    run_simulated(main())
    (name,), host = acquire.call_args.args, acquire.call_args.kwargs["holder"]
    assert notice.backups_in([(name, f"{host}#1", 5), ("other", "b#2")]) == [(name[-8:], host)]


def test_a_removal_that_was_paused_leaves_the_files_that_a_new_backup_uses(site, monkeypatch):
    monkeypatch.setattr(removing, "BATCH_FILES", 1)
    orders(site)
    site.fill(30)
    site.do(site.backup)

    async def remove():
        names = backup_names(site.archive)
        await removing.remove(site.archive, lambda archive: removing.plan_delete(archive, names))
        ended.append(True)

    def pause_among_the_chunks(step):
        if isinstance(step, str) and step.startswith("chunks"):
            site.on_step = lambda _: None
            site.world.scheduler.after(0, removal.pause)

    site.on_step, removal, ended = pause_among_the_chunks, site.world.start(remove()), []
    site.wait(1)
    site.do(site.backup)
    removal.resume()
    site.wait(1)
    assert ended
    assert site.is_whole()


def kill_at_step(site, fatal, victim):
    """Take a backup with a kill at one of its steps. Returns whether it had that many."""
    steps, leader = [], site.leader()

    def step(what):
        steps.append(what)
        if len(steps) == fatal:
            site.world.scheduler.after(0, (command if victim == "command" else leader).kill)
            site.world.scheduler.after(100_000, leader.start)

    async def until_it_ends():
        while command.is_alive and not ended:  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    async def work(engine):
        ended.append(await site.backup(engine))

    site.on_step, command, ended = step, site.start(work), []
    site.world.run(until_it_ends())
    count = len(steps)
    assert site.is_whole()
    if not ended:
        assert victim == "command"
        site.do(site.backup)
    assert len(backup_names(site.archive)) >= 2
    assert site.is_whole()
    chunks = [name for name in steps if isinstance(name, str) and name.startswith("chunks")]
    assert len(chunks) == len(set(chunks))
    site.on_step = lambda _: None
    site.wait(16 if site.is_pinned else 0.5)
    assert not site.is_pinned
    return count >= fatal


@pytest.mark.simulation
@pytest.mark.parametrize("victim", ["command", "leader"])
def test_a_kill_at_each_step_does_no_harm_and_nothing_is_written_twice(site, victim):
    orders(site)
    site.fill(5)
    site.do(site.backup)
    earlier = dict(site.archive.files)
    site.fill(15)
    fatal = 1
    while kill_at_step(site, fatal, victim):
        site.archive.files, fatal = dict(earlier), fatal + 1
    assert fatal > 20
