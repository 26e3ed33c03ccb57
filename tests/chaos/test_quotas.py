"""Users get their quotas in a simulated cluster, and the run that shows it can fail."""

from __future__ import annotations

import pytest

from aegis_cluster.client.connection.delays import QuotaDelays
from aegis_cluster.network.pacing import RateLimiter
from chaos.quotas import Run
from tests.planted import find, shared

pytestmark = pytest.mark.usefixtures("quiet")


@shared
def problems_of(seed):
    return Run(seed).play()


@pytest.mark.sampled
@pytest.mark.simulation
@pytest.mark.parametrize("seed", [0, 7])
def test_a_user_gets_its_quota_and_the_others_do_not_wait(seed):
    assert problems_of(seed) == []


def each_shard_has_the_whole_quota(patch):
    book = RateLimiter._book_more

    def alone(pacer, budget, account, now_ms):
        pacer._alone_until_ms = now_ms + 1
        book(pacer, budget, account, now_ms)

    patch.setattr(RateLimiter, "_book_more", alone)


def deadlines_run_while_a_quota_delays(patch):
    patch.setattr(QuotaDelays, "note", lambda *_: None)


@pytest.mark.sampled_mistakes
@pytest.mark.mistakes
@pytest.mark.parametrize(
    "mistake",
    [each_shard_has_the_whole_quota, deadlines_run_while_a_quota_delays],
    ids=lambda mistake: mistake.__name__,
)
def test_some_seed_finds_the_planted_mistake(mistake):
    find(mistake, problems_of, seeds=20)
