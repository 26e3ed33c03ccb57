"""`aegis cluster init`: creates a cluster if all peers have empty disks.

The idea: two roll calls (status requests to all peers) in a row must find the same empty disks at
all peers. Only the first peer is then asked to create the cluster, so two commands at once cannot
create two. The others hear it from that one; see `empty_node`.

The rule it protects: once any node was seen with a cluster, this call creates none.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.client.connection.link import WrongPort
from aegis_cluster.config import NodeAddress, control_endpoint
from aegis_cluster.errors import (
    AegisError,
    ConfigError,
    Forbidden,
    NotReady,
    OutcomeUnknown,
    RequestTimeout,
    Unauthorized,
    Unavailable,
)
from aegis_cluster.ids import NodeId
from aegis_cluster.node.bootstrap.asking import ANSWER_S, PAUSE_S, ask_all, members_in
from aegis_cluster.wire.descriptions import node_from_fields, node_to_fields
from aegis_cluster.wire.messages.bootstrap import BootstrapCluster, BootstrapStatus

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.node.bootstrap.asking import Answers
    from aegis_cluster.wire.descriptions import NodeInfo

_PERMANENT_ERRORS = (ConfigError, Forbidden, Unauthorized, WrongPort)


class Initialized(NamedTuple):
    """The result of initializing a cluster.

    is_new: no node had a cluster when the call began.
    nodes: the names of those that have started.
    """

    cluster_id: str
    is_new: bool
    nodes: list[str]


async def initialize(
    client: ClusterClient, bootstrap: Sequence[str], deadline: float, notify: Callable[[str], None]
) -> Initialized:
    """Create a cluster unless there is one, and wait until it serves.

    notify: gets reasons to wait.

    Raises `ConfigError` for peers that disagree; `NotAccepted`; `RequestTimeout`.
    """
    endpoints = list(bootstrap)
    initial_members = None
    last_reason = ""
    is_new = False
    while True:
        answers = await ask_all(client, endpoints, is_roll_call=True, deadline=deadline)
        if members := members_in(answers):
            status = next(iter(members.values()))
            return await _serving(client, status, deadline, is_new=is_new)
        peers = _peers_in(answers)
        wanted = list(dict.fromkeys([*bootstrap, *(control_endpoint(*peer) for peer in peers)]))
        if wanted != endpoints:
            endpoints = wanted
            continue
        try:
            before = initial_members
            initial_members = None
            initial_members = initial_members_in(answers, peers)
            if initial_members != before:
                continue
            is_new = True
            first = control_endpoint(initial_members[0].host, initial_members[0].base_port)
            request = BootstrapCluster(
                [node_to_fields(initial_member) for initial_member in initial_members]
            )
            status = await client.ask(first, request, client.deadline(ANSWER_S))
        except (NotReady, OutcomeUnknown, Unavailable) as error:
            if client.now() + PAUSE_S >= deadline:
                # An attempt that the deadline has cut short says less than the one before it.
                why = last_reason if last_reason and client.now() >= deadline else error
                raise RequestTimeout(f"No cluster is initialized yet. {why}") from error
            if str(error) != last_reason:
                notify(last_reason := str(error))
            await asyncio.sleep(PAUSE_S)
        else:
            return await _serving(client, status, deadline, is_new=True)


def _peers_in(answers: Answers) -> list[NodeAddress]:
    """Return the peers of the nodes that answer, in one order. Raises if waiting would not help."""
    errors = [answer for answer in answers.values() if isinstance(answer, AegisError)]
    if refusals := [error for error in errors if isinstance(error, _PERMANENT_ERRORS)]:
        raise refusals[0]
    lists = {
        tuple(sorted(NodeAddress(*peer) for peer in answer.peers)): at
        for at, answer in answers.items()
        if isinstance(answer, BootstrapStatus)
    }
    if len(lists) > 1:
        named = "; ".join(f"{at} has {','.join(map(str, peers))}" for peers, at in lists.items())
        raise ConfigError(f"The nodes have different `peers`: {named}. Give all the same.")
    if () in lists:
        raise ConfigError(f"The node at {lists[()]} has no `peers`, so it only joins a cluster.")
    return list(next(iter(lists), ()))


def initial_members_in(answers: Answers, peers: Sequence[NodeAddress]) -> list[NodeInfo]:
    """Return the initial members with their ids. Raises `NotReady` unless all peers have answered,
    and `ConfigError`."""
    if not peers:
        raise NotReady(f"No node answers. {next(iter(answers.values()))}")
    initial_members = []
    for number, peer in enumerate(peers, start=1):
        answer = answers[control_endpoint(*peer)]
        if isinstance(answer, AegisError):
            raise NotReady(f"All peers must run, since any of them may have a cluster. {answer}")
        node = node_from_fields(answer.node)
        if (actual := NodeAddress(node.host, node.base_port)) != peer:
            raise ConfigError(
                f"The node at {peer} takes {actual} for its address. Name each node once in"
                " `peers`, and set its `host` to that entry."
            )
        initial_members.append(replace(node, node=NodeId(number)))
    name, count = Counter(initial_member.name for initial_member in initial_members).most_common(1)[
        0
    ]
    if count > 1:
        raise ConfigError(f"{count} nodes are called {name}. Give each a `name` of its own.")
    return initial_members


async def _serving(
    client: ClusterClient, status: BootstrapStatus, deadline: float, *, is_new: bool
) -> Initialized:
    """Wait for a controller, and in a new cluster for all its nodes."""
    wanted = len(status.initial_members) if is_new else 1
    while True:
        try:
            await client.controller_endpoint(max(deadline, client.deadline(ANSWER_S)))
            await client.refresh([], client.deadline(ANSWER_S))
            nodes = [info.name for _, info in sorted(client.metadata.nodes.items()) if info.boot_id]
            if len(nodes) >= wanted:
                return Initialized(status.cluster_id, is_new, nodes)
            why = f"Only {len(nodes)} of its {wanted} nodes have started."
        except (NotReady, Unavailable) as error:
            why = str(error)
        if client.now() >= deadline:
            raise RequestTimeout(
                f"The cluster {status.cluster_id} is initialized, but does not serve yet. {why}"
            )
        await asyncio.sleep(PAUSE_S)
