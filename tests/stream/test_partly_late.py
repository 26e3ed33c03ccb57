"""A record that misses only some of its windows or partners is counted as late."""

from __future__ import annotations

import pytest

from aegis_cluster.client.message import from_ms
from aegis_cluster.stream import Count, Hopping, Session
from tests.stream.deploying import opened_shop

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]

STEPS = {
    "join": lambda orders, grace: orders.join(orders, max, within="10s", grace=grace),
    "hopping": lambda orders, grace: orders.window(Hopping("20s", "10s"), grace).aggregate(Count()),
    "session": lambda orders, grace: orders.window(Session("10s"), grace).aggregate(Count()),
}


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize(("grace", "is_late"), [(0, True), ("9s", False)])
def test_it_is_late_beyond_the_grace(tmp_path, step, grace, is_late):
    with opened_shop(tmp_path) as shop:
        for second in (0, 11, 2):
            shop.run(shop.engine.publish("orders", 1, key="ann", timestamp=from_ms(1_000 * second)))
        app = STEPS[step](shop.app().source("orders"), grace).sink("out")
        assert bool(shop.run(shop.start(app).finish(close_windows=True)).late) == is_late
