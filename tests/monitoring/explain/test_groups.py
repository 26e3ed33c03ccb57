"""The explanations of consumer groups: why a group makes no progress."""

from __future__ import annotations

from dataclasses import replace

import pytest

from aegis_cluster.client.read.consumer_group import GroupDescription, MemberDescription
from aegis_cluster.ids import TopicPartition
from aegis_cluster.monitoring.explain.findings import explanation
from aegis_cluster.monitoring.explain.gather import observed_group, partitions_of
from aegis_cluster.monitoring.explain.groups import ObservedGroup, ObservedProgress, explain_group
from aegis_cluster.monitoring.explain.partitions import ObservedPartition, ObservedReplica

HERE = (ObservedReplica("node-1", alive=True, in_sync=True),)
AWAY = (ObservedReplica("node-2", alive=False),)
FIRST, SECOND = TopicPartition("orders", 0), TopicPartition("orders", 1)


def held(source: TopicPartition, end: int = 100, start: int = 0) -> ObservedPartition:
    return ObservedPartition(str(source), HERE, "node-1", start, end, end)


def at(source: TopicPartition, position: int | None, **more: int) -> ObservedProgress:
    return ObservedProgress(source, held(source), position, **more)


def member(name: str, *progress: TopicPartition, **more: object) -> MemberDescription:
    observed = MemberDescription(
        name, f"{name}.py", False, 1, ("orders",), progress, (), progress, 30_000, True, 45_000
    )
    return replace(observed, **more)  # type: ignore[arg-type]


ANNA, BERT = member("anna", FIRST), member("bert", SECOND)
GROUP = GroupDescription("billing", "stable", 1, "node-1", (ANNA, BERT), {})
WELL = ObservedGroup(GROUP, (at(FIRST, 100), at(SECOND, 100)), {"orders"}, 2_000)


def having(*members: MemberDescription, **more: object) -> ObservedGroup:
    """Return the facts of a group with these members."""
    return replace(WELL, group=replace(GROUP, members=members), **more)  # type: ignore[arg-type]


def with_progress(*progress: ObservedProgress) -> ObservedGroup:
    return replace(WELL, progress=progress)


LATE = at(FIRST, 40, committed_ms_ago=125_000)
CASES = {
    "keeps up": (WELL, ["keeps_up"], ["2 members hold 2 partitions, and nothing waits"]),
    "a partition that no node reports": (
        with_progress(ObservedProgress(FIRST, None, 100), at(SECOND, 100)),
        ["not_reported"],
        ["reports on orders/0", "unknown whether messages wait there"],
    ),
    "stuck": (
        with_progress(LATE, at(SECOND, 100)),
        ["not_committing"],
        ["member anna (anna.py) holds orders/0", "nothing there for 2 min", "60 messages wait"],
    ),
    "nothing committed yet": (
        with_progress(at(FIRST, None), at(SECOND, 100)),
        ["not_committing"],
        ["nothing there yet", "100 messages wait"],
    ),
    "two partitions of one stuck member": (
        having(member("anna", FIRST, SECOND), progress=(LATE, at(SECOND, 90))),
        ["not_committing"],
        ["orders/0 and orders/1", "70 messages"],
    ),
    "catches up": (
        with_progress(at(FIRST, 40, moved=30, grew=10), at(SECOND, 100)),
        ["moves", "catching_up"],
        ["15 messages/s", "5/s come in", "in 6.0 s"],
    ),
    "falls behind": (
        with_progress(at(FIRST, 40, moved=10, grew=30), at(SECOND, 100)),
        ["moves", "falling_behind"],
        ["5 messages/s and 15/s"],
    ),
    "nobody reads": (
        having(progress=(LATE, at(SECOND, 90))),
        ["no_members"],
        ["no members", "70 messages wait in 2 partitions"],
    ),
    "nobody reads, nothing waits": (having(), ["idle"], ["nothing waits"]),
    "retention has passed": (
        with_progress(
            ObservedProgress(FIRST, held(FIRST, start=50), 20, 1_000, 0), at(SECOND, 100)
        ),
        ["position_lost"],
        ["20, is before its first offset, 50"],
    ),
    "beyond the end": (
        with_progress(at(FIRST, 130), at(SECOND, 100)),
        ["position_beyond"],
        ["130, is beyond its end, 100"],
    ),
    "commits that came after the look at the ends": (
        with_progress(at(FIRST, 130, moved=130, grew=90), at(SECOND, 100)),
        ["keeps_up"],
        [],
    ),
    "a message that came just before the second look": (
        with_progress(at(FIRST, 99, grew=1), at(SECOND, 100)),
        ["moves"],
        ["1 message waits"],
    ),
    "no leader": (
        with_progress(
            ObservedProgress(FIRST, ObservedPartition(str(FIRST), AWAY), 10, 1_000), at(SECOND, 100)
        ),
        ["no_quorum"],
        ["orders/0 has no leader", "node-2 does not answer"],
    ),
    "a member about to expire": (
        having(replace(ANNA, silent_until_ms=3_200), BERT),
        ["member_expiring"],
        ["anna", "is silent and counts as dead in 3.2 s", "1 partition"],
    ),
    "a member whose connection is lost": (
        having(replace(ANNA, connected=False, silent_until_ms=200), BERT),
        ["member_expiring"],
        ["has lost its connection", "0.2 s"],
    ),
    "a member that hangs as a whole": (
        having(replace(ANNA, silent_until_ms=9_000), progress=(LATE,)),
        ["member_expiring"],
        ["is silent and counts as dead in 9.0 s"],
    ),
    "moving": (
        having(member("anna", revoking=(FIRST,)), member("bert", SECOND, target=(FIRST, SECOND))),
        ["moving"],
        ["anna (anna.py) is releasing orders/0 for bert"],
    ),
    "one member too many": (
        having(ANNA, BERT, member("carl")),
        ["keeps_up", "idle_members"],
        ["carl has nothing to read: 3 members share 2 partitions"],
    ),
    "a topic that is not there": (
        having(member("anna", topics=("order",)), progress=(), topics={}),
        ["no_such_topic"],
        ["anna subscribed to topic order, which does not exist"],
    ),
    "the last member has acknowledged nothing": (
        replace(
            with_progress(at(FIRST, 40)),
            group=replace(GROUP, members=(), last=member("anna", unacknowledged=20)),
        ),
        ["nothing_acknowledged", "no_members"],
        ["member anna (anna.py)", "got 20 messages and acknowledged none"],
    ),
    "a member acknowledges nothing": (
        having(member("anna", FIRST, unacknowledged=1), BERT, progress=(LATE, at(SECOND, 100))),
        ["not_committing"],
        ["got 1 message and acknowledged none"],
    ),
    "behind an open transaction": (
        with_progress(
            ObservedProgress(FIRST, replace(held(FIRST), last_stable=40), 40, 1_000),
            at(SECOND, 100),
        ),
        ["open_transaction"],
        ["begins at offset 40 of orders/0"],
    ),
}


@pytest.mark.parametrize("case", CASES, ids=list(CASES))
def test_each_case_gives_its_findings(case: str) -> None:
    observed, codes, words = CASES[case]
    found = explanation("group", "billing", explain_group(observed)).findings
    assert [finding.code for finding in found] == codes
    reported = " ".join(finding.what for finding in found)
    for word in words:
        assert word in reported, reported
    assert all(finding.do for finding in found if finding.blocks)


def test_the_observations_of_a_group_combine_two_looks() -> None:
    """Movement is the difference between the looks; the status gives each partition's offsets as
    its leader reports them."""

    def status(end: int) -> dict[str, object]:
        partition = {
            "partition": 0,
            "group": 9,
            "leader": "node-1",
            "replicas": ["node-1", "node-2"],
            "in_sync": ["node-1"],
            "log_start": 0,
            "high_watermark": end,
            "last_stable": end,
        }
        damage = [{"group": 9, "topic": "orders", "why": "frame checksum"}]
        full = [
            {"group": 0, "topic": "", "about": "other disk", "why": "Node 2 takes no messages"},
            {"group": 0, "topic": "", "about": "disk", "why": "The disk of node 1 is full"},
            {"group": 0, "topic": "", "about": "other disk", "why": "Node 3 takes no messages"},
        ]
        nodes = [
            {"name": "node-1", "alive": True, "shards": [{"damaged": full}]},
            {"name": "node-2", "alive": True, "shards": [{"damaged": damage}]},
        ]
        return {"nodes": nodes, "topics": [{"name": "orders", "partitions": [partition]}]}

    def look(position: int) -> GroupDescription:
        return replace(GROUP, members=(ANNA,), positions={FIRST: position}, committed_ms={FIRST: 1})

    before, after = partitions_of(status(50)), partitions_of(status(80))
    damaged = after[FIRST].replicas[1]
    assert (damaged.damage, after[FIRST].replicas[0].disk) == (
        "frame checksum",
        "The disk of node 1 is full",
    )
    (source,) = observed_group((before, after), (look(10), look(30)), 2_000).progress
    assert (source.position, source.moved, source.grew, source.lag) == (30, 20, 30, 50)
    assert source.committed_ms_ago > 1_000_000
    (source,) = observed_group((before, after), (look(10), look(10)), 2_000).progress
    assert source.moved == 0
    (source,) = observed_group((before, after), (look(-1), look(10)), 2_000).progress
    assert source.moved == 1, "a first commit counts as movement"
