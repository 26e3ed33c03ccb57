"""The explanations of persistent subscriptions: why one delivers nothing."""

from __future__ import annotations

from dataclasses import replace

import pytest

from aegis_cluster import PersistentConfig, SubscriptionDescription
from aegis_cluster.basics.quantities import rough_duration
from aegis_cluster.client.subscriptions.persistent import SubscriptionConsumer
from aegis_cluster.ids import TopicPartition
from aegis_cluster.monitoring.explain.findings import join_names, pluralize
from aegis_cluster.monitoring.explain.partitions import ObservedPartition, ObservedReplica
from aegis_cluster.monitoring.explain.subscriptions import (
    ObservedSubscription,
    explain_subscription,
)

PLACE = TopicPartition("orders", 0)
OPEN = ObservedPartition(
    "orders/0", (ObservedReplica("node-1", alive=True, in_sync=True),), "node-1", 0, 45, 40
)
ANNA = SubscriptionConsumer("anna", "anna.py", 3, (), 100)
FOUND = SubscriptionDescription(
    topic="orders",
    name="billing",
    config=PersistentConfig(),
    coordinator="node-1",
    positions={PLACE: 40},
    lag={PLACE: 5},
    unsettled=3,
    parked=0,
    ready=0,
    held=3,
    delayed=0,
    to_bury=0,
    consumers=(ANNA,),
)


def observed(
    *partitions: ObservedPartition, settled: int = 2, **more: object
) -> ObservedSubscription:
    return ObservedSubscription(replace(FOUND, **more), partitions, settled)  # type: ignore[arg-type]


CASES = {
    "moves": (observed(), ["moves"], ["1 consumer", "5 messages are not settled"]),
    "keeps up": (observed(lag={PLACE: 0}, held=0), ["keeps_up"], ["nothing waits"]),
    "nobody": (observed(consumers=(), held=0), ["no_consumers"], ["5 messages wait"]),
    "stuck": (observed(settled=0), ["not_settling"], ["anna (anna.py) holds 3"]),
    "behind an open transaction": (
        observed(OPEN, settled=0, held=0, consumers=(replace(ANNA, holds=0),)),
        ["open_transaction"],
        ["begins at offset 40 of orders/0"],
    ),
    "parked": (observed(parked=2), ["moves", "parked"], ["2 messages are parked"]),
    "at a limit": (
        observed(delayed=9, limits=("unsettled",)),
        ["limit_unsettled", "delayed"],
        ["100,000 messages are locked or delayed by nack, which is the limit"],
    ),
    "at a limit of a newer release": (
        observed(limits=("new",)),
        ["limit_new"],
        ["'new' is reached"],
    ),
    "lost": (observed(lost=3, skipped=1), ["lost"], ["lost 3 messages", "1 of them is skipped"]),
    "lost without consumers": (
        observed(replace(OPEN, log_start=43), lost=3, consumers=(), held=0),
        ["lost", "no_consumers"],
        ["lost 3 messages", "2 messages wait"],
    ),
    "lost and skipped": (observed(lost=3, skipped=3), ["moves", "lost"], ["lost 3 messages"]),
    "delayed": (
        observed(delayed=1, to_bury=1),
        ["moves", "delayed", "to_bury"],
        ["1 message waits"],
    ),
}


@pytest.mark.parametrize("case", CASES, ids=list(CASES))
def test_each_case_gives_its_findings(case: str) -> None:
    observed, codes, words = CASES[case]
    found = explain_subscription(observed)
    assert [finding.code for finding in found] == codes
    reported = " ".join(finding.what for finding in found)
    for word in words:
        assert word in reported


def test_lists_counts_and_durations_are_put_into_words() -> None:
    assert [join_names("abcdefg"[:n]) for n in (0, 1, 2, 3, 7)] == [
        "",
        "a",
        "a and b",
        "a, b and c",
        "a, b, c, d and 3 more",
    ]
    assert (pluralize(1, "node"), pluralize(0, "node")) == ("1 node", "0 nodes")
    assert [rough_duration(ms) for ms in (1_234, 64_000, 300_000, 9_000_000)] == [
        "1.2 s",
        "64 s",
        "5 min",
        "2 h",
    ]
