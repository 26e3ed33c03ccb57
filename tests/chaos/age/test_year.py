"""With the real limits, month 12 costs what month 2 did."""

from __future__ import annotations

import pytest

from aegis_cluster.broker.maintenance import aging
from aegis_cluster.broker.transactions import coordinator
from chaos.age import year

pytestmark = [pytest.mark.release, pytest.mark.timeout(1_500), pytest.mark.usefixtures("quiet")]


def test_nothing_grows_in_a_year():
    months, problems = year.live(0)
    assert problems == []
    assert year.grown(months) == set()


def test_transactional_ids_that_never_expire_are_noticed(monkeypatch):
    monkeypatch.setattr(coordinator, "FORGET_AT_ONCE", 0)
    months, _ = year.live(0)
    assert "entries of tables in memory" in year.grown(months)


def test_caches_that_never_age_are_noticed(monkeypatch):
    monkeypatch.setattr(aging.IdleEviction, "_step", lambda _: None)
    months, _ = year.live(0)
    assert "bytes in shards" in year.grown(months)
