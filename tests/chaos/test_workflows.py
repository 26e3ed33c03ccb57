"""Under faults workflows keep their promises, and the simulator would notice otherwise."""

import uuid

import pytest

from aegis_cluster.background.task_queue.workflow import Workflow
from aegis_cluster.backup.restore.workflows import WorkflowRestore
from aegis_cluster.broker.subscriptions.workflows.machine import WorkflowMachine
from aegis_cluster.client.tasks.results import encode_value
from aegis_cluster.client.workflows import attempt
from aegis_cluster.client.workflows.history import History
from aegis_cluster.testing.report import Verdict
from aegis_cluster.wire.messages.workflows import EntryKind, EntryState
from chaos.restore import workflows as restored
from chaos.workflows import run_seed
from tests.planted import assert_found, find, shared

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.timeout(900)]

run_seed = shared(run_seed)
run_restore = shared(restored.run_seed)


def an_attempt_finds_no_stored_step(patch):
    right = History._add

    def add(self, entry, stored):
        if entry.kind is EntryKind.TIMER:
            right(self, entry, stored)

    patch.setattr(History, "_add", add)


def a_replay_gets_another_result(patch):
    right = History._add

    def add(self, entry, stored):
        if entry.name in ("charge", "pay") and entry.state is EntryState.DONE:
            entry.value = encode_value(0)
        right(self, entry, stored)

    patch.setattr(History, "_add", add)


def each_attempt_has_its_own_idempotency_key(patch):
    patch.setattr(attempt, "key_of", lambda *_: uuid.uuid4().hex)


def a_timer_ends_in_half_its_time(patch):
    right = Workflow._timed
    patch.setattr(Workflow, "_timed", lambda self, call, s, what: right(self, call, s / 2, what))


def a_signal_wakes_no_workflow(patch):
    patch.setattr(WorkflowMachine, "_wake", lambda *_: None)


def a_cancelled_parent_only_releases_its_children(patch):
    right = WorkflowMachine._remove_parent
    patch.setattr(
        WorkflowMachine, "_remove_parent", lambda *given, cancels: right(*given, cancels=False)
    )


def a_cancellation_waits_for_no_cleanup(patch):
    patch.setattr(WorkflowMachine, "_can_clean_up", lambda *_: False)


MISTAKES = [
    (a_cancellation_waits_for_no_cleanup, "children", "without its clean-up"),
    (each_attempt_has_its_own_idempotency_key, "steps", "several keys"),
    (an_attempt_finds_no_stored_step, "steps", "wait for ever"),
    (a_replay_gets_another_result, "steps", "several results"),
    (a_timer_ends_in_half_its_time, "waits", "ended early"),
    (a_signal_wakes_no_workflow, "waits", "wait for ever"),
    (a_cancelled_parent_only_releases_its_children, "children", "outlive"),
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
@pytest.mark.parametrize("seed", range(1, 11))
def test_without_a_mistake_all_promises_are_kept(seed):
    report = run_seed(seed)
    assert report.verdict is Verdict.OK, report.problems
    assert report.counts["succeeded"] > 0


def a_restore_leaves_out_the_histories(patch):
    async def skip(*_):
        pass

    patch.setattr(WorkflowRestore, "_send_history", skip)


def a_restored_parent_has_the_children_of_the_old_topic(patch):
    patch.setattr(WorkflowRestore, "_readdressed", lambda _, row: row)


@pytest.mark.mistakes
@pytest.mark.parametrize(
    ("mistake", "says"),
    [
        (a_restore_leaves_out_the_histories, "have run again"),
        (a_restored_parent_has_the_children_of_the_old_topic, "is stuck"),
    ],
)
def test_a_mistake_in_a_restore_is_found(mistake, says):
    assert_found(mistake, lambda seed: any(says in text for text in run_restore(seed)), (1, 3, 5))


@pytest.mark.simulation
@pytest.mark.parametrize("seed", range(4))
def test_workflows_go_on_after_a_restore(seed):
    assert run_restore(seed) == []
