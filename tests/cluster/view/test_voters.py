"""The view gets other voters one at a time, and keeps its leases meanwhile."""

import time
from types import SimpleNamespace

import pytest

from aegis_cluster.node.view import replica as replica_module
from aegis_cluster.node.view import view as view_module
from aegis_cluster.node.view.leases import GRANTED, HELD, TOKEN_EPOCH_BITS
from aegis_cluster.node.view.voters import next_voters
from tests.cluster.view.harness import Views


@pytest.mark.parametrize(
    ("now", "wanted", "in_step", "following"),
    [
        ((1, 2, 3), (1, 2, 3), (1, 2, 3, 4), None),
        ((1, 2, 3), (1, 2, 3, 4, 5), (1, 2, 3, 4, 5), (1, 2, 3, 4)),
        ((1, 2, 3), (2, 3, 4), (1, 2, 3), None),
        ((1, 2, 3, 4, 5), (3, 4, 5), (1, 2, 3, 4, 5), (1, 3, 4, 5)),
        ((1, 2, 3, 4, 5), (1, 2, 3), (2, 3, 4), (1, 2, 3, 4)),
        ((1, 2, 3, 4), (1, 2, 3), (1, 4, 2), (1, 2, 3)),
        ((1, 2, 3), (2, 3), (1, 2), None),
    ],
)
def test_a_step_changes_one_voter_and_keeps_a_majority(now, wanted, in_step, following):
    assert next_voters(now, wanted, in_step=in_step) == following


@pytest.fixture
def views():
    views = Views(5)
    views.make_whole()
    yield views
    views.close()


def want(views, *voters):
    for view in views.views.values():
        view.follow(views.endpoints, voters)


def have(views, *voters):
    def is_done():
        return views.leader() and all(views.replica(n).voters == voters for n in views.views)

    views.until(is_done, f"the voters are {voters}")


@pytest.mark.slow
def test_a_lease_outlives_all_voters_that_granted_it(views):
    lease = views.acquire(1, "job", "first", 300_000)
    assert lease.kind == GRANTED
    want(views, 1, 2, 3, 4, 5)
    have(views, 1, 2, 3, 4, 5)
    views.crash(1, 2)
    assert views.acquire(3, "job", "second").kind == HELD, "five voters bear the loss of two"
    want(views, 4, 5)
    have(views, 4, 5)
    views.crash(3)
    assert views.acquire(4, "job", "second").kind == HELD
    assert views.acquire(5, "job", "first").token == lease.token


@pytest.mark.slow
def test_the_view_goes_on_if_its_voters_went_before_their_successors_came(views, monkeypatch):
    monkeypatch.setattr(view_module, "STRANDED_S", 0.5)
    lease = views.acquire(5, "job", "first", 300_000)
    views.crash(1, 2, 3, 4)
    later_s = time.time() + 1_000  # in that time, the lost ones may have had reigns of their own
    monkeypatch.setattr(replica_module, "time", SimpleNamespace(time=lambda: later_s))
    want(views, 5)
    have(views, 5)
    assert views.acquire(5, "job", "second").kind == HELD
    assert views.acquire(5, "other job", "second").token > lease.token + (900 << TOKEN_EPOCH_BITS)
