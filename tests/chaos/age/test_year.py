"""With the real limits, month 12 costs what month 2 did, apart from the known figures."""

from __future__ import annotations

import pytest

from aegis_cluster.broker.transactions import coordinator
from chaos.age import year

pytestmark = [pytest.mark.release, pytest.mark.timeout(1_500), pytest.mark.usefixtures("quiet")]


def test_nothing_grows_in_a_year_but_the_known_figures():
    months, problems = year.live(0)
    assert problems == []
    assert year.grown(months) == set(year.KNOWN)


def test_transactional_ids_that_never_expire_are_noticed(monkeypatch):
    monkeypatch.setattr(coordinator, "FORGET_AT_ONCE", 0)
    months, _ = year.live(0)
    assert "entries of tables in memory" in year.grown(months)
