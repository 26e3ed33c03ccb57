"""`aegis bench` finds the scenarios that only a checkout has."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

from aegis_cluster.bench.capture import in_checkout


def test_a_scenario_of_the_checkout_is_imported_and_run(monkeypatch):
    monkeypatch.setattr("tools.benchmarks.views.speed", AsyncMock(return_value={"s": 1}))
    assert asyncio.run(in_checkout("cdc_views", "views", "speed")(None, 1)) == {"s": 1}
