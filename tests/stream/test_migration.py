"""State outlasts another grace, ttl or kind of join."""

from __future__ import annotations

from random import Random

import pytest

from aegis_cluster.stream import Count, Hopping, Session, Sliding, StreamProcessor, Tumbling
from aegis_cluster.stream.deployments.deployment import Deployment
from aegis_cluster.stream.deployments.migration import can_become, migrate
from aegis_cluster.stream.stores.state import TaskState
from aegis_cluster.testing import TopologyTestDriver


def source():
    return StreamProcessor(None, "app").source("in")


def deploy(driver, app, generation=1):
    driver._topology = app.topology
    for (topic, _), store in driver._stores.items():
        migrate(TaskState(store), app.topology, topic, Deployment(generation, generation))
    driver.crash()


def pipe(driver, *seconds):
    for second in seconds:
        driver.pipe("in", second, key="k", timestamp=second)
    return [message.payload for message in driver.read("out")]


def windows(grace, kind="10s"):
    return source().window(kind, grace=f"{grace}s").aggregate(list).sink("out")


def test_a_longer_grace_holds_for_open_windows_and_opens_no_closed_one():
    driver = TopologyTestDriver(windows(0))
    assert pipe(driver, 1, 12) == [[1]]
    for generation, grace in enumerate((20, 30), 1):
        deploy(driver, windows(grace), generation)
        assert pipe(driver, 2) == []
    driver.crash()
    assert pipe(driver, 3, 49, 13) == []
    assert pipe(driver, 50) == [[12, 13]]


def chained(grace, kind):
    first = source().window(kind, grace=f"{grace}s").aggregate(sum)
    return first.key_by(lambda _: "all").window("20s", grace=0).aggregate(list).sink("out")


def joined(grace, _):
    even, odd = source().branch(lambda second: second % 2 == 0)
    return even.join(odd, lambda *pair: [*pair], within="3s", grace=f"{grace}s", how="outer").sink(
        "out"
    )


KINDS = [Tumbling("10s"), Hopping("10s", "5s"), Sliding("7s"), Session("3s")]


@pytest.mark.parametrize(
    ("build", "kind"), [(joined, None), *((b, kind) for b in (windows, chained) for kind in KINDS)]
)
def test_records_in_order_give_the_same_results_whatever_the_grace_becomes(build, kind):
    rng = Random(7)
    seconds = [*sorted(rng.sample(range(150), 40)), 1_000]
    driver, results = TopologyTestDriver(build(5, kind)), []
    for generation, second in enumerate(seconds, 1):
        if rng.random() < 0.3:
            deploy(driver, build(rng.randrange(40), kind), generation)
        results += pipe(driver, second)
    expected = pipe(TopologyTestDriver(build(5, kind)), *seconds)
    assert sorted(results, key=repr) == sorted(expected, key=repr)


def counts(ttl):
    return source().aggregate(Count(), ttl=ttl).sink("out")


@pytest.mark.parametrize(("ttl", "count"), [("30s", 2), (None, 2), ("15s", 1)])
def test_another_ttl_holds_for_stored_keys(ttl, count):
    driver = TopologyTestDriver(counts("10s"))
    pipe(driver, 0)
    deploy(driver, counts(ttl))
    assert pipe(driver, 20, 31) == [count, count + 1]


def test_keys_without_a_time_cannot_get_a_ttl():
    assert not can_become(*(counts(ttl).topology.nodes[1].shape for ttl in (None, "1s")))
