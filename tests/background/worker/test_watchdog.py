"""What the parent reads in a child's scoreboard, and what it decides from that."""

import math
import mmap
import os

import pytest

from aegis_cluster.basics.concurrency.backoff import Backoff
from aegis_cluster.cli.runner.scoreboard import (
    ChildStatus,
    QueueLimits,
    RunningJob,
    Scoreboard,
    Settings,
)
from aegis_cluster.cli.runner.watchdog import Watchdog
from aegis_cluster.client.subscriptions.holdings import MessageLock
from aegis_cluster.host.process_tree import ProcessTree

QUEUE = QueueLimits("jobs", "workers", "token", 8, 5, 20, Backoff(1, 2))
JOB = RunningJob(QUEUE, 0, MessageLock(7, 0, 1, 1))
STUCK = JOB._replace(is_stuck=True)
ENDLESS = JOB._replace(queue=QUEUE._replace(name="others", time_limit_s=math.inf))


def status(**fields):
    return ChildStatus(
        Settings(), ProcessTree("", 0), **{"queues": {0: QUEUE, 1: ENDLESS.queue}} | fields
    )


@pytest.mark.parametrize(
    ("beats", "jobs", "fields", "killed_s", "timed_out"),
    [
        (False, [JOB], {}, 27, [JOB]),
        (True, [JOB], {}, 27, [JOB]),
        (False, [JOB, ENDLESS], {}, 27, []),
        (False, [ENDLESS], {}, None, []),
        (True, [STUCK, ENDLESS], {"is_leaving": True}, None, [STUCK]),
        (True, [STUCK], {"is_leaving": True}, 61, [STUCK]),
        (False, [STUCK], {"is_leaving": True}, 6, [STUCK]),
        (True, [], {}, None, []),
        (False, [], {}, 31, []),
        (False, [], {"queues": {}}, None, []),
        (False, [], {"queues": {}, "is_ready": True}, None, []),
        (False, [], {"queues": {}, "is_exiting": True}, 11, []),
    ],
)
def test_when_a_child_is_killed(beats, jobs, fields, killed_s, timed_out):
    def is_killed(second):
        watchdog.check(1, second * beats, status(**fields), jobs)
        return watchdog.reason_to_kill()

    watchdog = Watchdog()
    assert next(filter(is_killed, range(1, 200)), None) == killed_s
    assert watchdog.timed_out() == timed_out


def test_a_suspended_machine_kills_nothing():
    watchdog = Watchdog()
    for passed_s in (1, 9_999):
        watchdog.check(passed_s, 0, status(), [JOB])
    assert not watchdog.reason_to_kill()


def test_locks_are_extended_only_while_the_child_is_silent():
    watchdog, extended = Watchdog(), []
    for second in range(1, 15):
        watchdog.check(1, 4 if 4 < second < 11 else second, status(), [JOB])
        extended += [second for _ in watchdog.take_due_locks()]
    assert extended == [6, 8, 10]


def test_the_parent_sees_the_jobs_and_only_whole_statuses():
    parent, descriptor = Scoreboard.create(status())
    child = Scoreboard(mmap.mmap(descriptor, 0))
    os.close(descriptor)
    assert child.read_status() == status()
    slots = [child.add(queue, 0, JOB.lock) for queue in (0, 0, 1)]
    child.mark_stuck(slots[0])
    child.remove(slots[1])
    child.beat()
    assert (parent.jobs(), parent.beats) == ([STUCK, ENDLESS], 1)
    assert child.add(0, 0, JOB.lock) == slots[1]
    child.status.is_ready = True
    child.write_status()
    for is_whole in (False, True):
        child._memory[30] ^= 1
        assert parent.read_status().is_ready == is_whole


def test_the_parent_counts_a_new_time_limit_from_when_it_is_set():
    parent, child = Scoreboard.pair(status())
    watchdog, slot = Watchdog(), child.add(0, 0, JOB.lock)

    def is_killed(second):
        if second == 15:
            child.set_time_limit(slot, 50_000)
        watchdog.check(1, second, status(), parent.jobs())
        return watchdog.reason_to_kill()

    assert next(filter(is_killed, range(1, 200))) == 15 + 50 + 6
