"""`First`, `Last` and `Collect` go by event time, in whichever order the records arrive."""

from __future__ import annotations

from itertools import permutations

import pytest

from aegis_cluster.errors import ConfigError, ProcessingFailed
from aegis_cluster.stream import Collect, First, Hopping, Last, Session, StreamProcessor
from aegis_cluster.testing import TopologyTestDriver

PRICES = [(1, None), (2, 30), (3, 10), (4, 20)]


def fields(**options):
    kinds = {"first": First, "last": Last, "all": Collect}
    return {name: kind("price", **options) for name, kind in kinds.items()}


@pytest.mark.parametrize("window", [None, "10s", Hopping("10s", every="5s"), Session("5s")])
def test_the_order_of_arrival_does_not_matter(window):
    for prices in permutations(PRICES):
        stream = StreamProcessor(None, "app").source("in")
        stream = stream if window is None else stream.window(window, grace="1m")
        driver = TopologyTestDriver(stream.aggregate(fields()).sink("out"))
        for second, price in prices:
            driver.pipe("in", {"price": price}, key="tea", timestamp=second)
        driver.finish()
        assert driver.read("out")[-1].payload == {"first": 30, "last": 20, "all": [30, 10, 20]}


def test_a_table_needs_an_order_and_follows_its_deletions():
    app = StreamProcessor(None, "app")
    groups = app.table("in").group_by("item")
    with pytest.raises(ConfigError, match="order_by"):
        groups.aggregate(fields())
    driver = TopologyTestDriver(groups.aggregate(fields(order_by="day")).sink("out"))
    for day, price in reversed(PRICES):
        driver.pipe("in", {"item": "tea", "day": day, "price": price}, key=str(day))
    driver.pipe("in", None, key="2")
    assert driver.read("out")[-1].payload == {"first": 10, "last": 20, "all": [10, 20]}


def test_a_list_is_limited():
    app = StreamProcessor(None, "app")
    driver = TopologyTestDriver(app.source("in").aggregate(Collect(limit=1)).sink("out"))
    driver.pipe("in", 1, key="tea")
    with pytest.raises(ProcessingFailed, match="more than 1 values"):
        driver.pipe("in", 2, key="tea")
