"""Hands partitions over to their preferred replicas, for `kafka-leader-election`.

The rule it protects: no election loses an acknowledged record. So an unclean one is refused.

Partitions are keyed by the id of their Raft log.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from aegis_cluster.basics.concurrency.backoff import Backoff, RetryDelays
from aegis_cluster.errors import AegisError
from aegis_cluster.kafka.errors import ErrorCode, refusal_of
from aegis_cluster.kafka.leaders import LeaderCache
from aegis_cluster.kafka.messages.moves import (
    ElectLeadersRequest,
    ElectLeadersResponse,
    PartitionResult,
    ReplicaElectionResult,
)
from aegis_cluster.kafka.offsets_topic import native_topic_names, visible_topics
from aegis_cluster.kafka.security.access import access_of
from aegis_cluster.security.acl.model import Kind
from aegis_cluster.wire.messages.moves import ROWS_MAX, Election, ElectPreferred

if TYPE_CHECKING:
    from aegis_cluster.ids import LogId
    from aegis_cluster.kafka.gateway import Caller, Gateway, Handlers
    from aegis_cluster.kafka.leaders import LeaderAndTerm
    from aegis_cluster.wire.descriptions import PartitionInfo

    Outcome = tuple[ErrorCode, str | None]

PREFERRED = 0
UNCLEAN = 1
ELECTION_S: Final = 5.0
LOOKS: Final = Backoff(0.02, 0.5)

_ELECTED: Final = ErrorCode.NONE, None
_NOT_NEEDED: Final = ErrorCode.ELECTION_NOT_NEEDED, "The partition has that leader already."
_UNKNOWN: Final = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, "There is no such partition."
_UNABLE: Final = (
    ErrorCode.PREFERRED_LEADER_NOT_AVAILABLE,
    "The preferred replica is down, drained or behind, or the partition has no majority.",
)
_NO_MAJORITY: Final = (
    ErrorCode.ELIGIBLE_LEADERS_NOT_AVAILABLE,
    "The partition has no majority. `aegis partition recover` says what would be lost without it.",
)


async def elect_leaders(
    gateway: Gateway, caller: Caller, request: ElectLeadersRequest
) -> ElectLeadersResponse:
    asked = request.topic_partitions
    access = access_of(gateway, caller, request)
    if not access.may(Kind.CLUSTER):
        code, why = refusal_of(access.refusal(Kind.CLUSTER))
        refusals = [
            ReplicaElectionResult(
                row.topic, [PartitionResult(n, code, why) for n in row.partitions]
            )
            for row in asked or ()
        ]
        return ElectLeadersResponse(0, code, refusals)
    if request.election_type not in (PREFERRED, UNCLEAN):
        return ElectLeadersResponse(error_code=ErrorCode.INVALID_REQUEST)
    names = None if asked is None else native_topic_names(row.topic for row in asked)
    try:
        topics, leads = await gateway.state(LeaderCache).refresh(names)
    except AegisError as error:
        return ElectLeadersResponse(error_code=refusal_of(error)[0])
    known = {
        (info.name, p.partition): p for info in visible_topics(topics) for p in info.partitions
    }
    wanted = known if asked is None else [(r.topic, n) for r in asked for n in r.partitions]
    partitions = {known[key].log_id: known[key] for key in wanted if key in known}
    outcomes: dict[LogId, Outcome]
    if request.election_type == UNCLEAN:
        outcomes = {log: _NOT_NEEDED if log in leads else _NO_MAJORITY for log in partitions}
    else:
        outcomes = await _elect(gateway, names, partitions, leads)
    results = defaultdict(list)
    for key in wanted:
        outcome = outcomes[known[key].log_id] if key in known else _UNKNOWN
        if outcome == _ELECTED:
            access.record(Kind.CLUSTER, detail=f"{key[0]}/{key[1]}")
        is_reported = outcome != _NOT_NEEDED and access.sees(Kind.TOPIC, key[0])
        if asked is not None or is_reported:  # as Kafka answers
            results[key[0]].append(PartitionResult(key[1], *outcome))
    return ElectLeadersResponse(0, 0, [ReplicaElectionResult(*row) for row in results.items()])


async def _elect(
    gateway: Gateway,
    names: Sequence[str] | None,
    partitions: Mapping[LogId, PartitionInfo],
    leads: Mapping[LogId, LeaderAndTerm],
) -> dict[LogId, Outcome]:
    """Ask the leaders to hand over, until the preferred replicas lead or cannot."""

    def is_preferred(log_id: LogId) -> bool:
        return log_id in leads and leads[log_id].node == partitions[log_id].replicas[0].node

    outcomes: dict[LogId, Outcome] = {log: _NOT_NEEDED for log in partitions if is_preferred(log)}
    deadline = gateway.cluster.deadline_in(ELECTION_S)
    pauses = RetryDelays(LOOKS, deadline)
    with contextlib.suppress(AegisError):
        while len(outcomes) < len(partitions) and gateway.cluster.now() < deadline:
            due = {log: leads[log] for log in partitions if log in leads and log not in outcomes}
            outcomes |= dict.fromkeys(await _hand_over(gateway, due, deadline), _UNABLE)
            await pauses.wait()
            _, leads = await gateway.state(LeaderCache).refresh(names)
            outcomes = {log: _ELECTED for log in partitions if is_preferred(log)} | outcomes
    return dict.fromkeys(partitions, _UNABLE) | outcomes


async def _hand_over(
    gateway: Gateway, leads: Mapping[LogId, LeaderAndTerm], deadline: float
) -> list[LogId]:
    """Ask each leader once. Returns the logs whose preferred replica cannot lead."""
    cluster = gateway.cluster
    metadata = gateway.cluster.metadata
    shards = defaultdict(list)
    for log_id, lead in leads.items():
        if (node := metadata.nodes.get(lead.node)) is not None:
            shards[metadata.routes.control(node, node.shard_of(log_id))].append(log_id)

    async def ask(endpoint: str, logs: list[LogId]) -> list[LogId]:
        with contextlib.suppress(AegisError):  # the next round asks again
            reply = await cluster.ask(endpoint, ElectPreferred(logs[:ROWS_MAX]), deadline)
            results = zip(logs, reply.results, strict=False)
            return [log_id for log_id, result in results if result == Election.UNABLE]
        return []

    answers = await asyncio.gather(*(ask(*shard) for shard in shards.items()))
    return [log_id for unable in answers for log_id in unable]


HANDLERS: Final[Handlers] = {ElectLeadersRequest: elect_leaders}
