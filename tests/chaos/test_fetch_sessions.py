"""Fetch sessions hold under faults, and the run that shows it can fail."""

from __future__ import annotations

import pytest

from aegis_cluster.broker.records import sessions as in_shard
from aegis_cluster.client.read.sessions import FetchSession
from aegis_cluster.kafka.records.reading import ConsumerReads
from aegis_cluster.kafka.records.repeated_fetch import RepeatedFetch
from tests.chaos.fetch_sessions import Run
from tests.planted import find, shared
from tests.testing.gateway_mistakes import edit

pytestmark = pytest.mark.usefixtures("quiet")


@shared
def problems_of(seed):
    with pytest.MonkeyPatch.context() as patch:
        return Run(seed, patch).play()


@pytest.mark.sampled
@pytest.mark.simulation
@pytest.mark.parametrize("seed", range(4))
def test_every_reader_gets_what_was_committed(seed):
    assert problems_of(seed) == []


def a_session_without_a_request_misses_changes(patch):
    old = "session.due[log_id] = session.unreported[log_id] = None"
    edit(patch, in_shard.FetchSessions.wake, old, f"if session.call: {old}")


def an_old_request_of_a_session_counts_again(patch):
    edit(
        patch,
        in_shard.FetchSessions.of,
        "session.epoch != step.epoch",
        "step.epoch > session.epoch",
    )
    edit(patch, FetchSession._take, "if is_last and", "if False and")


def a_new_session_lacks_the_quiet_partitions(patch):
    edit(patch, FetchSession.renew, "self.named = {", "self._is_kept = True; _ = {")


def records_that_did_not_fit_are_not_read_again(patch):
    edit(patch, ConsumerReads.end, "self._due |= self._spent", "pass")


def records_between_two_fetches_are_forgotten(patch):
    edit(patch, ConsumerReads.answered, "self._due[cursor] = None", "pass")


def a_fetch_that_waits_forgets_aborted_transactions(patch):
    edit(patch, ConsumerReads._take, "if earlier and cursor.result", "if False and cursor.result")


def only_one_changed_row_of_librdkafka_counts(patch):
    edit(patch, RepeatedFetch._changed_rows, "changed.append(", "changed.clear(); changed.append(")


MISTAKES = (
    a_session_without_a_request_misses_changes,
    an_old_request_of_a_session_counts_again,
    a_new_session_lacks_the_quiet_partitions,
    records_that_did_not_fit_are_not_read_again,
    records_between_two_fetches_are_forgotten,
    a_fetch_that_waits_forgets_aborted_transactions,
    only_one_changed_row_of_librdkafka_counts,
)


@pytest.mark.sampled_mistakes
@pytest.mark.mistakes
@pytest.mark.parametrize("mistake", MISTAKES, ids=lambda mistake: mistake.__name__)
def test_some_seed_finds_the_planted_mistake(mistake):
    find(mistake, lambda seed: bool(problems_of(seed)), seeds=40)
