"""The state machine of tasks alone: every operation in every state, with every pair of options."""

from __future__ import annotations

import random
from functools import partial
from itertools import combinations

import pytest

from aegis_cluster.broker.subscriptions.tasks.claims import Claims
from aegis_cluster.broker.subscriptions.tasks.lookup import Lookup
from aegis_cluster.broker.subscriptions.tasks.machine import TaskMachine
from aegis_cluster.wire.messages.tasks import NamedTask
from tests.broker.subscriptions.task_model import OPERATIONS, OPTIONS, ToyCluster
from tests.planted import assert_found, fails, replacing

RUNNING = "arrive report start"
FAILED = f"{RUNNING} fail start fail"
STATES = {
    "delayed": "",
    "arrived": "arrive",
    "waiting": "arrive report",
    "prefetched": "arrive report prefetch",
    "running": RUNNING,
    "retrying": f"{RUNNING} fail",
    "succeeded": f"{RUNNING} succeed",
    "failed": FAILED,
    "replayed": f"{FAILED} replay",
    "dismissed": f"{FAILED} dismiss",
    "cancelled": "cancel",
    "cancelled while running": f"{RUNNING} cancel",
    "expired": "arrive expire",
    "purged": "arrive purge",
    "removed": "arrive remove_by_retention",
    "without a queue": "arrive report delete_queue",
}
"""The operations that lead to each state."""
OF_NAMES = {"alias", "old client", "resent"}
PAIRS = sorted(
    {
        frozenset({*pair, "unique"} if OF_NAMES & {*pair} and "id" not in pair else pair)
        for count in range(3)
        for pair in combinations(OPTIONS, count)
    },
    key=sorted,
)
"""The options that need a name come with one."""


def run_case(options, state, operation, *, is_late):
    """Bring a task into a state, with a second one of its name behind it, and do one operation.

    is_late: the request comes twice, and all rows are flushed while the disk's replies are away.
    """
    cluster = ToyCluster()
    cluster.enqueue(options)
    (task,) = cluster.tasks
    for step in STATES[state].split():
        getattr(cluster, step)(task)
    cluster.enqueue(options)
    for other in cluster.tasks[1:]:
        cluster.arrive(other)
        cluster.report(other)
    if is_late:
        cluster.pending = []
        getattr(cluster, operation)(task)
        if not cluster.pending:
            return  # it reads no records
    getattr(cluster, operation)(task)
    if is_late:
        cluster.pending.pop()()
        cluster.flush()
        cluster.answer_all()
    cluster.check()
    if task.is_unique:
        cluster.enqueue(options)
    cluster.drain()


def run_all_cases(state):
    for options in PAIRS:
        for operation in OPERATIONS:
            for is_late in (False, True):
                try:
                    run_case(options, state, operation, is_late=is_late)
                except AssertionError as error:
                    error.add_note(f"{operation} when {state}, {sorted(options)}, {is_late=}")
                    raise


def run_walk(seed):
    """Several clients send requests, whose lookups are answered late, in any order, and twice."""
    rng = random.Random(seed)
    cluster = ToyCluster()
    cluster.pending = []
    likely = [*OPERATIONS, *[*FAILED.split(), "replay", "flush"] * 3]
    for _ in range(120):
        if cluster.pending and rng.random() < 0.4:
            place = rng.randrange(len(cluster.pending))
            (cluster.pending[place] if rng.random() < 0.1 else cluster.pending.pop(place))()
        elif not cluster.tasks or rng.random() < 0.1:
            cluster.enqueue(rng.choice(PAIRS) - {"resent"})
        else:
            getattr(cluster, rng.choice(likely))(rng.choice(cluster.tasks[-3:]))
    cluster.answer_all()
    cluster.check()
    cluster.drain()


@pytest.mark.parametrize("state", STATES)
def test_every_operation_with_every_pair_of_options(state):
    run_all_cases(state)


def run_all_walks():
    for seed in range(150):
        try:
            run_walk(seed)
        except AssertionError as error:
            error.add_note(f"{seed=}")
            raise


def test_late_and_repeated_replies_for_several_clients():
    run_all_walks()


def nothing(*_):
    return None


MISTAKES = [
    (TaskMachine, "revive", nothing, "failed", "at the same time|two tasks wait"),
    (TaskMachine, "_follow", nothing, "delayed", "absorbs a new one|stays in use"),
    (TaskMachine, "restart", nothing, "delayed", "two tasks wait"),
    (TaskMachine, "_forbid", nothing, "dismissed", "wrong state|cancelled task is delivered"),
    (TaskMachine, "_is_removed", nothing, "waiting", "wrong state"),
    (Claims, "is_blocked", nothing, "running", "at the same time"),
    (NamedTask, "expires_in_ms", property(lambda task: task.lapses_ms), "waiting", "its time"),
    (Lookup, "is_complete", lambda *_: True, None, "wrong state|stored twice"),
]


@pytest.mark.parametrize(
    ("owner", "name", "wrong", "state", "says"), MISTAKES, ids=[row[1] for row in MISTAKES]
)
def test_a_planted_mistake_is_found(owner, name, wrong, state, says):
    run = run_all_walks if state is None else partial(run_all_cases, state)
    assert_found(replacing(owner, name, wrong), fails(run, match=says))
