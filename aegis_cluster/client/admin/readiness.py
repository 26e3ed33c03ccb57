"""Decides whether a node is ready, so that a rolling restart may stop the next one.

A node is ready if all its shards answer, the others are connected to it, and the
leader of each of its logs counts it as a voter that is in sync. A replica that only moves to it
does not count, since the one that it replaces still votes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.ids import METADATA_TOPIC
from aegis_cluster.limits import DEFAULT_REPLICATION

if TYPE_CHECKING:
    from aegis_cluster.client.admin.status_snapshot import PartitionStatus, StatusSnapshot
    from aegis_cluster.ids import NodeId
    from aegis_cluster.wire.descriptions import NodeInfo


class FaultOrigin(Enum):
    """Whose failure a problem shows."""

    NODE = auto()
    UNCLEAR = auto()
    OTHERS = auto()


class ReadinessProblem(NamedTuple):
    """One reason against readiness.

    where: the log that it is about, if any.
    """

    what: str
    where: str = ""
    blame: FaultOrigin = FaultOrigin.NODE


def readiness_problems(snapshot: StatusSnapshot, info: NodeInfo) -> Iterator[ReadinessProblem]:
    """Yield what a node lacks, by a status snapshot of all topics."""
    shards = [shard for shard in snapshot.nodes[info] if shard]
    if len(shards) < len(snapshot.nodes[info]):
        state = (
            "has an empty disk and waits" if info.node in snapshot.waiting else "does not answer"
        )
        yield ReadinessProblem(f"{info.name} {state}", blame=FaultOrigin.UNCLEAR)
        return
    if shards[0].identity.get("boot_id") != info.boot_id:
        yield ReadinessProblem(f"{info.name} has not registered since its start")
    yield from _of_links(snapshot, info)
    # "group" is the id of the damaged Raft log.
    damaged = {damage["group"] for shard in shards for damage in shard.damaged if _stops(damage)}
    for name, row in _logs(snapshot):
        is_voter = row.report is not None and info.node in row.report.voters
        if is_voter or info.node in row.replicas:
            yield from _of_log(snapshot, info, name, row, is_damaged=row.log in damaged)


def _stops(damage: dict[str, object]) -> bool:
    # Damage is about one replica unless it names something else, such as the disk.
    return damage.get("about") in (None, "partition")


def _of_links(snapshot: StatusSnapshot, info: NodeInfo) -> Iterator[ReadinessProblem]:
    for other, shards in snapshot.nodes.items():
        if other == info:
            continue
        if not all(shards) and (any(shards) or snapshot.reached_by.get(other.node)):
            yield ReadinessProblem(
                f"{other.name} runs, but does not answer", blame=FaultOrigin.UNCLEAR
            )
        for shard in filter(None, shards):
            if info.node not in shard.linked or info.node in shard.identity.get("unlinked", ()):
                blame = (
                    FaultOrigin.NODE if set(shard.linked) - {other.node} else FaultOrigin.UNCLEAR
                )
                yield ReadinessProblem(f"{other.name} has no link to {info.name}", blame=blame)


def _logs(snapshot: StatusSnapshot) -> Iterator[tuple[str, PartitionStatus]]:
    metadata = snapshot.metadata
    yield (
        METADATA_TOPIC,
        metadata._replace(replicas=snapshot.identity.get("keepers") or metadata.replicas),
    )
    for topic, rows in snapshot.topics.items():
        yield from ((f"{topic}/{number}", row) for number, row in enumerate(rows))
    yield from ((f"log {row.log}", row) for row in snapshot.hidden)


def _of_log(
    snapshot: StatusSnapshot, info: NodeInfo, name: str, row: PartitionStatus, *, is_damaged: bool
) -> Iterator[ReadinessProblem]:
    if row.leader is None:
        running = sum(_runs(snapshot, node) for node in row.replicas)
        blame = FaultOrigin.UNCLEAR if 2 * running > len(row.replicas) else FaultOrigin.OTHERS
        yield ReadinessProblem("there is no leader for", name, blame)
        return
    voters = row.replicas if row.report is None else row.report.voters
    if info.node not in voters and len(voters) >= len(row.replicas):
        return
    if is_damaged or info.node not in voters or info.node not in row.in_sync:
        yield ReadinessProblem(f"{info.name} is not in sync in", name)


def _runs(snapshot: StatusSnapshot, node: NodeId) -> bool:
    return node in snapshot.names and snapshot.reached_by.get(node) != []


def describe_problems(found: list[ReadinessProblem]) -> list[str]:
    """Say each kind of problem once, with its first logs."""
    logs: dict[str, dict[str, None]] = {}
    for problem in found:
        logs.setdefault(problem.what, {})[problem.where] = None
    return [f"{what} {_some(list(names))}".rstrip() for what, names in logs.items()]


def _some(names: list[str]) -> str:
    return ", ".join(names[:3]) + (f" and {len(names) - 3:,} more" if names[3:] else "")


def not_ready(snapshot: StatusSnapshot) -> list[str]:
    """Return the reasons why no node should be stopped now."""
    found = [ReadinessProblem(f"{name} has never started") for name in snapshot.unstarted]
    for info in snapshot.nodes:
        found += readiness_problems(snapshot, info)
    if not snapshot.nodes:
        found.append(ReadinessProblem("no node has joined the cluster yet"))
    if snapshot.unknown:
        found.append(ReadinessProblem(snapshot.unknown))
    return describe_problems(found)


def lasting_risks(
    snapshot: StatusSnapshot, sees: Callable[[str], bool] = lambda _: True
) -> list[str]:
    """Return the lack of replicas or nodes, which may last until an operator acts. A single node
    is meant to have none to spare."""
    risks = []
    if count := snapshot.identity.get("reduced_topics"):
        risks.append(
            f"a recovery or restore has left {count:,} of the topics with fewer replicas (run"
            " `aegis node add`, or accept it with `aegis topic alter NAME --replication-factor N`)"
        )
    staying = [node for node in snapshot.nodes if node.boot_id]
    if len(snapshot.nodes) == 2 and not snapshot.unstarted:
        risks.append("two nodes cannot survive the loss of either (`aegis node add` adds a third)")
    if len(staying) < DEFAULT_REPLICATION:
        return risks
    lacking = [
        name
        for name, rows in snapshot.topics.items()
        if snapshot.infos[name].role.is_listed and _lacks_replicas(rows)
    ]
    names = list(filter(sees, lacking))
    if len(names) < len(lacking) or _lacks_replicas(snapshot.hidden):
        names.append("a topic that this user may not see")
    if names:
        risks.append(
            f"{_some(names)} cannot survive the loss of a node (`aegis topic alter NAME"
            f" --replication-factor {DEFAULT_REPLICATION}` adds replicas)"
        )
    return risks


def _lacks_replicas(rows: Iterable[PartitionStatus]) -> bool:
    return any(len(row.replicas) < DEFAULT_REPLICATION for row in rows)
