"""Under faults tasks keep their promises, and the simulator would notice otherwise."""

import pytest
from msgspec.structs import replace

from aegis_cluster.broker.subscriptions.allowance import KeyLimitUsage
from aegis_cluster.broker.subscriptions.commands import Settle, TaskChanges
from aegis_cluster.broker.subscriptions.live import LiveSubscriptions
from aegis_cluster.broker.subscriptions.task_dispatcher import TaskDispatcher
from aegis_cluster.broker.subscriptions.tasks.machine import TaskMachine
from aegis_cluster.broker.subscriptions.tasks.table import TaskTable
from aegis_cluster.broker.subscriptions.turns import RoundRobinQueue
from aegis_cluster.testing.report import Verdict
from chaos.tasks import run_seed
from tests.planted import find, shared

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.timeout(900)]

run_seed = shared(run_seed)


def the_end_of_a_cancelled_task_replaces_its_state(patch):
    right = TaskMachine.conclude

    def conclude(self, position, result):
        right(self, position, result)
        if result is not None and result not in self.effects.records:
            self.effects.records.append(result)

    patch.setattr(TaskMachine, "conclude", conclude)


def an_acknowledgement_commits_without_its_result(patch):
    right = LiveSubscriptions.write

    def write(self, commands, *rest, **options):
        if any(isinstance(command, Settle) for command in commands):
            commands = [
                replace(command, rows=()) if isinstance(command, TaskChanges) else command
                for command in commands
            ]
        return right(self, commands, *rest, **options)

    patch.setattr(LiveSubscriptions, "write", write)


def a_slot_is_free_as_soon_as_its_task_has_started(patch):
    right = KeyLimitUsage.take
    release = KeyLimitUsage.release

    def take(self, key):
        right(self, key)
        release(self, key)

    patch.setattr(KeyLimitUsage, "take", take)
    patch.setattr(KeyLimitUsage, "release", lambda *_: None)


def a_waiting_task_keeps_its_turn_when_it_is_cancelled(patch):
    patch.setattr(TaskDispatcher, "cancel", lambda *_: None)
    patch.setattr(TaskDispatcher, "_admits", lambda self, message: not self._count(message))


def a_new_coordinator_forgets_recent_starts(patch):
    patch.setattr(KeyLimitUsage, "load", lambda *_: None)


def a_ledger_moves_without_its_cancellations(patch):
    right = TaskTable.pages
    patch.setattr(
        TaskTable, "pages", lambda self: (replace(page, cancelled=()) for page in right(self))
    )


def a_freed_slot_does_not_wake_its_key(patch):
    patch.setattr(RoundRobinQueue, "wake", lambda *_: None)


def a_key_at_its_limit_holds_up_the_others(patch):
    right = RoundRobinQueue.take

    def take(self, consumer, count):
        is_blocked = any(not self._may_deliver(lane.key) for lane in self._lanes.values())
        return [] if is_blocked else right(self, consumer, count)

    patch.setattr(RoundRobinQueue, "take", take)


MISTAKES = [
    (the_end_of_a_cancelled_task_replaces_its_state, "one result", "several final states"),
    (an_acknowledgement_commits_without_its_result, "one result", "lost its result"),
    (a_new_coordinator_forgets_recent_starts, "limits", "rate_limit"),
    (a_slot_is_free_as_soon_as_its_task_has_started, "limits", "at one time"),
    (a_waiting_task_keeps_its_turn_when_it_is_cancelled, "cancelling", "after its cancellation"),
    (a_ledger_moves_without_its_cancellations, "cancelling", "after its cancellation"),
    (a_key_at_its_limit_holds_up_the_others, "starving", "starve"),
    (a_freed_slot_does_not_wake_its_key, "starving", "starve"),
]


@pytest.mark.mistakes
@pytest.mark.sampled_mistakes("promise")
@pytest.mark.parametrize(
    ("mistake", "promise", "says"), MISTAKES, ids=[row[0].__name__ for row in MISTAKES]
)
def test_some_seed_finds_the_planted_mistake(mistake, promise, says):
    find(mistake, lambda seed: any(says in text for text in run_seed(seed).problems))


@pytest.mark.simulation
@pytest.mark.sampled
@pytest.mark.parametrize("seed", [5, *range(10, 20)])
def test_without_a_mistake_all_promises_are_kept(seed):
    report = run_seed(seed)
    assert report.verdict is Verdict.OK, report.problems
    assert report.counts["succeeded"] > 0


@pytest.mark.simulation
@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(8))
def test_the_promises_are_kept_while_an_operator_intervenes(seed):
    report = run_seed(seed, "operated tasks")
    assert report.verdict is Verdict.OK, report.problems
    assert report.counts["succeeded"] > 0
