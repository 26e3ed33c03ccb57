"""The explanations of transactions: who has one open, and what its end waits for."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from aegis_cluster.client.publish.transactional_ids import PastOutcome, TransactionDescription
from aegis_cluster.ids import TopicPartition
from aegis_cluster.monitoring.explain.partitions import ObservedPartition, ObservedReplica
from aegis_cluster.monitoring.explain.transactions import explain_transaction

FIRST, SECOND = TopicPartition("orders", 0), TopicPartition("orders", 1)
PARTITIONS = {
    FIRST: ObservedPartition(
        str(FIRST), (ObservedReplica("node-1", alive=True),), "node-1", 0, 9, 4
    ),
    SECOND: ObservedPartition(str(SECOND), (ObservedReplica("node-2", alive=False),)),
}
OPEN = TransactionDescription("billing-1", "open", 7, 1, 60.0, 12.0, "anna.py", (FIRST,), (), (), 1)
PAST = PastOutcome(False, "it timed out", datetime(2026, 1, 31, tzinfo=UTC), 7, 0)

CASES = {
    "idle": (
        replace(OPEN, state="idle", partitions=(), outcomes=(PAST,)),
        ["idle"],
        ["billing-1 (anna.py) has no open transaction. The last one was aborted: it timed out."],
    ),
    "open": (
        OPEN,
        ["open"],
        ["anna.py has had a transaction of billing-1 open in orders/0 for 12 s", "in 48 s"],
    ),
    "open, in a partition without a leader": (
        replace(OPEN, partitions=(FIRST, SECOND)),
        ["open", "no_quorum"],
        ["node-2"],
    ),
    "decided, not told": (
        replace(OPEN, state="committing", partitions=(FIRST, SECOND), waiting=(SECOND,)),
        ["markers_missing", "no_quorum"],
        ["billing-1 is committed", "1 partition of 2 have not applied that: orders/1", "node-2"],
    ),
    "decided and told": (
        replace(OPEN, state="aborting"),
        ["ended"],
        ["is aborted, and every partition knows it"],
    ),
}


@pytest.mark.parametrize("case", CASES, ids=list(CASES))
def test_each_case_gives_its_findings(case: str) -> None:
    description, codes, words = CASES[case]
    found = explain_transaction(description, PARTITIONS)
    assert [finding.code for finding in found] == codes
    reported = " ".join(finding.what for finding in found)
    for word in words:
        assert word in reported
    assert all(finding.do for finding in found if finding.blocks)
