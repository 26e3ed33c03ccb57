"""A single change is sent at once; many changes are gathered for a short time."""

from __future__ import annotations

import pytest

from aegis_cluster.cdc.pace import GATHER_S_MAX, AdaptiveLinger


@pytest.mark.parametrize(
    ("each", "per_s", "least", "most"),
    [(1, 10, 0, 0), (1, 500, 0.3, 0.6), (40, 100, 1, 1)],
)
def test_changes_are_gathered_for_longer_at_higher_rates(
    each: int, per_s: int, least: float, most: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 1000.0
    monkeypatch.setattr("aegis_cluster.host.system.monotonic", lambda: now)
    pace = AdaptiveLinger()
    for _ in range(5 * per_s):
        now += 1 / per_s
        pace.read(each)
    assert least <= pace.gather_s / GATHER_S_MAX <= most
    now += 2.0
    pace.read(1)  # the first change after a pause
    assert pace.gather_s == 0
