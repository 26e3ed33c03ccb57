"""Explains whether a partition takes reads and writes, and what puts that at risk."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final

from aegis_cluster.basics.topic_roles import is_internal_topic
from aegis_cluster.client.admin.status_snapshot import OffsetBounds
from aegis_cluster.limits import OPEN_TRANSACTIONS_PER_PARTITION_MAX
from aegis_cluster.monitoring.explain.findings import (
    Finding,
    blocking_finding,
    join_names,
    pluralize,
)

LIMITS: Final = {
    "transactions": (
        f"{OPEN_TRANSACTIONS_PER_PARTITION_MAX:,} open transactions, which is the limit, so further"
        " ones wait.",
        "`aegis txn list` shows them; end them sooner, or use more partitions.",
    ),
}


@dataclass(frozen=True, slots=True)
class ObservedReplica:
    """One copy.

    damage: why it is not used, in its node's words.
    disk: what its node reports about a disk that is full or lost.
    out_of_reach: only other nodes reach it, and this machine not.
    """

    node: str
    alive: bool
    in_sync: bool = False
    damage: str | None = None
    disk: str | None = None
    out_of_reach: bool = False


@dataclass(frozen=True, slots=True)
class ObservedPartition:
    """A partition, such as orders/0. The numbers are its leader's, and None without one.

    lost: why there can never be a leader again, in a node's words.
    limits: those that its leader has reached.
    no_majority: what the nodes say if the cluster as a whole lacks one.
    """

    name: str
    replicas: tuple[ObservedReplica, ...]
    leader: str | None = None
    log_start: int | None = None
    high_watermark: int | None = None
    last_stable: int | None = None
    lost: str | None = None
    limits: tuple[str, ...] = ()
    no_majority: str | None = None
    records_end: int | None = None

    @property
    def bounds(self) -> OffsetBounds | None:
        start = self.log_start
        end = self.high_watermark
        return None if start is None or end is None else OffsetBounds(start, end, self.records_end)

    @property
    def majority(self) -> int:
        return len(self.replicas) // 2 + 1


def explain_partition(observed: ObservedPartition) -> list[Finding]:
    """Find everything that stops reads and writes, or would stop them after one more failure."""
    findings = list(
        _without_leader(observed) if observed.leader is None else _with_leader(observed)
    )
    findings += _open_transaction(observed)
    if not any(finding.blocks for finding in findings):
        findings.insert(0, _serves(observed))
    return findings


def _serves(observed: ObservedPartition) -> Finding:
    held = sum(replica.in_sync for replica in observed.replicas)
    return Finding(
        "serves",
        f"{observed.name} takes writes and reads: {observed.leader} leads, {held} of"
        f" {pluralize(len(observed.replicas), 'replica')} hold all that is committed, offsets"
        f" {observed.log_start} to {observed.high_watermark}.",
        who=(observed.leader or "",),
    )


def _without_leader(observed: ObservedPartition) -> Iterator[Finding]:
    dead = [replica for replica in observed.replicas if not replica.alive]
    damaged = [copy for copy in observed.replicas if copy.alive and copy.damage is not None]
    able = len(observed.replicas) - len(dead) - len(damaged)
    if observed.lost is not None:
        yield blocking_finding("disks_lost", observed.lost)
    elif len(observed.replicas) == 1 and damaged:
        yield blocking_finding(
            "damaged",
            f"{observed.name} is stopped: its only replica, on {damaged[0].node}, is damaged:"
            f" {damaged[0].damage}",
            "Restore that node's files from a backup, or save records with `aegis log salvage`.",
            who=(damaged[0].node,),
        )
    elif able < observed.majority:
        yield _no_quorum(observed, dead, damaged)
    else:
        yield blocking_finding(
            "electing",
            f"{observed.name} has no leader at this moment, and {able} of"
            f" {pluralize(len(observed.replicas), 'replica')} could elect one.",
            "An election takes about a second; ask again. If it fails, look at the nodes' logs.",
            who=tuple(replica.node for replica in observed.replicas if replica.alive),
        )


def _no_quorum(
    observed: ObservedPartition, dead: list[ObservedReplica], damaged: list[ObservedReplica]
) -> Finding:
    reasons = []
    do = "Damaged copies are rebuilt; see `aegis cluster status`."
    if dead:
        names = join_names(replica.node for replica in dead)
        verb = "does" if len(dead) == 1 else "do"
        reasons.append(f"{names} {verb} not answer")
        needs_cluster_recovery = observed.no_majority or is_internal_topic(
            observed.name.partition("/")[0]
        )
        command = (
            "cluster recover" if needs_cluster_recovery else f"partition recover {observed.name}"
        )
        do = (
            f"{_start(names)} After a permanent loss, `aegis {command}` continues with the replicas"
            " that are left. This is the view from this machine: behind a network cut, or with"
            " other keys than this command, a majority may serve other clients."
        )
    if damaged:
        verb = "is" if len(damaged) == 1 else "are"
        reasons.append(
            f"the copy on {join_names(replica.node for replica in damaged)} {verb} damaged"
        )
    able = len(observed.replicas) - len(dead) - len(damaged)
    return blocking_finding(
        "no_quorum",
        f"{observed.name} has no leader and cannot elect one: it needs {observed.majority} of"
        f" {pluralize(len(observed.replicas), 'replica')} and has {able}, because"
        f" {' and '.join(reasons)}. Nothing is lost.",
        do,
        who=tuple(replica.node for replica in (*dead, *damaged)),
    )


def _with_leader(observed: ObservedPartition) -> Iterator[Finding]:
    if observed.no_majority is not None:
        yield blocking_finding(
            "no_majority",
            f"{observed.name} is led by {observed.leader}, but new clients may be unable to use it:"
            f" {observed.no_majority}",
            f"{_start('the missing nodes')} `aegis cluster recover` gives them up.",
        )
    for name in observed.limits:
        what, do = LIMITS.get(name, (f"reached its limit {name!r}.", ""))
        yield blocking_finding(f"limit_{name}", f"{observed.name} has {what}", do)
    leader = next(
        (replica for replica in observed.replicas if replica.node == observed.leader), None
    )
    if leader is not None and leader.out_of_reach:
        yield blocking_finding(
            "leader_out_of_reach",
            f"{observed.leader} leads {observed.name}, and this machine cannot reach it. The other"
            " nodes"
            " can, so they elect no other leader, and other clients may be served.",
            f"Repair the network between this machine and {observed.leader}, or move its leaders"
            " away"
            f" with `aegis node drain {observed.leader}`.",
            who=(leader.node,),
        )
    if leader is not None and leader.disk is not None:
        yield blocking_finding("disk_full", leader.disk, who=(leader.node,))
    held = [replica for replica in observed.replicas if replica.in_sync]
    if len(held) < observed.majority:
        missing = [replica for replica in observed.replicas if not replica.in_sync]
        yield blocking_finding(
            "catching_up",
            f"{observed.name} is led by {observed.leader}, but only {len(held)} of"
            f" {pluralize(len(observed.replicas), 'replica')} hold all that is committed, so new"
            f" writes wait for {join_names(replica.node for replica in missing)}.",
            _about(missing),
            who=tuple(replica.node for replica in missing),
        )
        return
    for replica in observed.replicas:
        if replica.node != observed.leader:
            yield from _follower_problems(observed, replica, spare=len(held) - observed.majority)


def _start(nodes: str) -> str:
    """`aegis cluster up` knows only the nodes that it has set up."""
    return (
        f"Look for {nodes} in `aegis cluster status`. Restart a node that has a stuck shard, and"
        " start one that is down: by Kubernetes or systemd, or in a local cluster by `aegis cluster"
        " up`."
    )


def _about(missing: list[ObservedReplica]) -> str:
    dead = [replica.node for replica in missing if not replica.alive]
    if dead:
        return _start(join_names(dead))
    return "They are alive and catch up automatically; if they do not, look at their logs."


def _follower_problems(
    observed: ObservedPartition, replica: ObservedReplica, *, spare: int
) -> Iterator[Finding]:
    """Explain why a follower does not count.

    spare: the number of further failures before writes stop.
    """
    risk = "writes continue" if spare else "one more failure would stop writes"
    if not replica.alive:
        yield Finding(
            "replica_missing",
            f"{replica.node} does not answer, so its copy of {observed.name} falls behind; {risk}.",
            _start(replica.node),
            who=(replica.node,),
        )
    elif replica.damage is not None:
        yield Finding(
            "replica_damaged",
            f"The copy of {observed.name} on {replica.node} is damaged and takes no part:"
            f" {replica.damage}",
            "It is rebuilt from the leader automatically; see `aegis cluster status`.",
            who=(replica.node,),
        )
    elif replica.disk is not None:
        yield Finding("replica_disk_full", replica.disk, who=(replica.node,))
    elif not replica.in_sync:
        yield Finding(
            "replica_behind",
            f"{replica.node} does not hold all that is committed in {observed.name} yet; {risk}.",
            who=(replica.node,),
        )


def behind_transaction(observed: ObservedPartition) -> Iterator[Finding]:
    """Find the open transaction at which readers wait, as a finding that blocks them."""
    return (replace(finding, blocks=True) for finding in _open_transaction(observed))


def _open_transaction(observed: ObservedPartition) -> Iterator[Finding]:
    stable = observed.last_stable
    end = observed.high_watermark
    if stable is not None and end is not None and stable < end:
        yield Finding(
            "open_transaction",
            f"A transaction that begins at offset {stable} of {observed.name} is still open."
            " Readers"
            f" of committed records stop there, and {pluralize(end - stable, 'offset', 'wait')}.",
            "It ends when its producer ends it, or by its timeout; `aegis txn list` shows it.",
        )


def without_leader(partitions: Iterable[ObservedPartition | None]) -> Iterator[Finding]:
    """Explain why some of these partitions have no leader."""
    for observed in partitions:
        if observed is not None and observed.leader is None:
            yield from (finding for finding in explain_partition(observed) if finding.blocks)


def without_coordinator(
    what: str, coordinator: ObservedPartition | None, consequence: str = ""
) -> Finding:
    """Explain why the coordinator of a group, subscription or transaction did not answer.

    coordinator: the partition whose leader it is, if that partition is known.
    """
    for reason in without_leader([coordinator]):
        return blocking_finding(
            "no_coordinator",
            f"Nobody coordinates {what}: {reason.what}{consequence}",
            reason.do,
            who=reason.who,
        )
    return blocking_finding(
        "no_answer",
        f"The coordinator of {what} did not answer in time.",
        "Ask again in a moment; if that does not help, look at `aegis cluster status`.",
    )
