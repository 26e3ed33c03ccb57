"""Splits a request about many partitions into one request for each shard."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from aegis_cluster.errors import AegisError, OutcomeUnknown, PeerViolation
from aegis_cluster.limits import REQUEST_PARTS_MAX
from aegis_cluster.wire.messages.base import Message, Results, read, read_result

if TYPE_CHECKING:
    from aegis_cluster.kafka.leaders import Route
    from aegis_cluster.wire.protocol import Reply


class SubRequest(msgspec.Struct):
    """One request to a shard.

    routes: its partitions, by their indexes in the client's request.
    """

    endpoint: str
    routes: dict[int, Route]


def sub_requests_of(routes: Sequence[Route | AegisError]) -> list[SubRequest]:
    """Return the requests for all partitions that have a route."""
    subs: list[SubRequest] = []
    latest: dict[str, SubRequest] = {}
    for index, route in enumerate(routes):
        if not isinstance(route, AegisError):
            sub = latest.get(route.endpoint)
            if sub is None or len(sub.routes) == REQUEST_PARTS_MAX:
                sub = latest[route.endpoint] = SubRequest(route.endpoint, {})
                subs.append(sub)
            sub.routes[index] = route
    return subs


def results_of[R: Message](kind: type[R], reply: Reply, sub: SubRequest) -> list[R | AegisError]:
    """Return a shard's result or refusal for each partition. Raises `OutcomeUnknown`."""
    try:
        results = read(Results, reply.fields).results
        if len(results) != len(sub.routes):
            raise PeerViolation(f"It has {len(results)} results for {len(sub.routes)} partitions.")
    except PeerViolation as error:
        raise OutcomeUnknown(f"A node's reply makes no sense. {error}") from error
    outcomes: list[R | AegisError] = []
    for fields in results:
        try:
            outcomes.append(read_result(kind, fields))
        except AegisError as error:
            outcomes.append(error)
    return outcomes
