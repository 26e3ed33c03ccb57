"""The same records give the same results, late ones included, in any batches and with restarts."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise
from random import Random

import pytest

from aegis_cluster import Message
from aegis_cluster.client.message import from_ms
from aegis_cluster.stream import Collect, Count, Hopping, Session, Sliding, StreamProcessor, Sum
from aegis_cluster.stream.operators import own_marks
from aegis_cluster.stream.runtime import commit_cycle
from aegis_cluster.stream.stores.state import NEVER
from aegis_cluster.testing import TopologyTestDriver
from tests.stream.deploying import opened_shop

pytestmark = pytest.mark.usefixtures("quiet")

WINDOWS = ["10s", Hopping("10s", every="5s"), Sliding("6s"), Session("3s")]
IN_ANY_ORDER = ("window", "join", "self-join", "lookup", "two windows")
"""The others also depend on the order of a key's records, which only one partition defines."""
KINDS = (*IN_ANY_ORDER, "timers", "ttl", "early", "join and total")


def remember(record, state):
    state.value = [*(state.value or []), record.value["n"]]
    state.set_timer("4s")


def release(_timer, state):
    yield state.value
    state.clear()


def pair(left, right):
    return [left and left["n"], right and right["n"]]


def built(app, seed, kinds):
    """Add drawn steps to a processor."""
    chance = Random(seed)
    kind = kinds[seed % len(kinds)]
    grace = chance.choice([0, "2s"])

    def source(topic):
        records = app.source(topic, timestamp="at")
        if chance.random() < 0.3:
            records = records.filter(lambda value: value["n"] % 5)
        if chance.random() < 0.3:
            records = records.flat_map(lambda value: [value, value | {"n": -value["n"]}])
        return records.key_by("group") if chance.random() < 0.8 else records

    records = source("orders")
    if kind == "lookup":
        records = records.key_by("group").join(app.table("customers"), lambda value, _: value)
        records = records.key_by(lambda value: value["n"] % 2) if seed % 2 else records
    if "join" in kind:
        others = records.map(dict) if kind == "self-join" else source("more")
        how = chance.choice(["inner", "left", "outer"])
        if kind == "join and total":
            others = records.filter(lambda value: value["n"] % 3 == 0)
        pairs = records.join(others, pair, within="4s", grace=grace, how=how)
        results = pairs.aggregate(Count()).merge(pairs) if kind == "join and total" else pairs
    elif kind == "timers":
        results = records.process(remember, on_timer=release)
    elif kind == "ttl":
        results = records.aggregate(Collect("n"), ttl="5s")
    else:
        windows = records.window(chance.choice(WINDOWS), grace)
        results = windows.aggregate(chance.choice([Sum("n"), {"n": Sum("n"), "count": Count()}]))
        if kind == "early":
            results = results.merge(records.map(len))
        elif kind == "two windows":
            results = results.key_by(lambda _: "all").window("20s", 0).aggregate(Count())
    return results.sink("out")


def drawn_records(seed):
    """Return topics and messages. Some are behind by more than any grace."""
    chance = Random(seed)
    return [
        (
            chance.choice(["orders", "orders", "more"]),
            Message(
                chance.choice("abcdxyz"),
                {
                    "n": n,
                    "group": chance.choice("xyz"),
                    "at": 100 + n - chance.choice([0, 0, 1, 9, 25]),
                },
                timestamp=from_ms(0),
            ),
        )
        for n in range(1, 61)
    ]


def batches(records, chance):
    """Cut the records into batches, in which the topics come in either order."""
    cuts = sorted(chance.sample(range(len(records)), chance.choice([0, 3, 20, len(records)])))
    for start, end in pairwise([0, *cuts, len(records)]):
        for topic in chance.sample(["orders", "more"], 2):
            if messages := [message for name, message in records[start:end] if name == topic]:
                yield topic, messages


def described(results, late):
    """Leave out what says where a late record was read, which for a repartition is not input."""
    return (
        Counter(repr((m.key, m.payload, (m.headers or {}).get("window-start"))) for m in results),
        Counter(repr(message.payload) for message in late),
    )


def in_driver(seed, partitions, chance):
    kinds = KINDS if partitions == 1 else IN_ANY_ORDER
    app = built(StreamProcessor(None, "app"), seed, kinds)
    driver = TopologyTestDriver(app, partitions=partitions)
    for key in "xyz" * ("customers" in app.topology.source_topics):
        driver.pipe("customers", 1, key=key)
    for topic, messages in batches(drawn_records(seed), chance):
        if topic in app.topology.source_topics:
            driver.pipe_many(topic, messages)
        if chance.random() < 0.2:
            driver.crash()
    driver.finish()
    return described(driver.read("out"), driver.read("app.late"))


def check_in_driver(seed, partitions):
    first, *others = (in_driver(seed, partitions, Random(way)) for way in range(5))
    assert first[0]
    assert all(other == first for other in others)
    return first[1].total()


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("partitions", [1, 3])
@pytest.mark.parametrize("first", [0, pytest.param(45, marks=pytest.mark.release)])
def test_batches_and_crashes_change_no_result(partitions, first):
    late = 0
    for seed in range(first, 45 + 10 * first):
        print(seed)  # noqa: T201 - shown if the test fails
        late += check_in_driver(seed, partitions)
    assert late > 100


@pytest.mark.parametrize("partitions", [1, 3])
def test_records_without_their_own_marks_are_found(monkeypatch, partitions):
    assert commit_cycle.tolerance_ms is own_marks.tolerance_ms
    monkeypatch.setattr(commit_cycle, "tolerance_ms", lambda *_, **__: NEVER)
    with pytest.raises(AssertionError):
        sum(check_in_driver(seed, partitions) for seed in range(20))


def on_node(directory, seed, chance):
    directory.mkdir()
    with opened_shop(directory, seed) as shop:
        app = built(shop.app(), seed, KINDS)
        for key in "xyz":
            shop.publish("customers", 1, key)
        for topic, messages in batches(drawn_records(seed), chance):
            shop.run(shop.engine.publish_many(topic, messages))
            if chance.random() < 0.3:
                shop.run(shop.start(app).finish())
        shop.run(shop.start(app).finish(close_windows=True))
        late = shop.records("app.late") if app.topology.has_late_topic else []
        return described(shop.records("out"), late)


@pytest.mark.simulation
@pytest.mark.parametrize(
    "seed", [*range(9), *(pytest.param(n, marks=pytest.mark.release) for n in range(9, 90))]
)
def test_runs_to_the_end_change_no_result(tmp_path, seed):
    assert on_node(tmp_path / "runs", seed, Random(seed)) == in_driver(seed, 1, Random(0))
