"""Looks for the cluster of a node with an empty disk, and enters it. It never creates one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.admin.joining import add_node
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.errors import AegisError, ConfigError, Unauthorized
from aegis_cluster.ids import NodeId
from aegis_cluster.node.bootstrap.asking import PAUSE_S, ask_all, members_in
from aegis_cluster.node.bootstrap.empty_node import ClusterEntry

if TYPE_CHECKING:
    from aegis_cluster.node.bootstrap.empty_node import EmptyNode
    from aegis_cluster.security.keys import LinkKeys
    from aegis_cluster.wire.descriptions import NodeInfo
    from aegis_cluster.wire.messages.joining import NodeAdded

ADMIT_S: Final = 5.0


class ClusterDiscovery:
    """Asks the other nodes until this one has a cluster.

    endpoints: the control endpoints of the other nodes.
    notify: gets each new reason to wait.
    """

    def __init__(
        self,
        empty_node: EmptyNode,
        endpoints: Sequence[str],
        notify: Callable[[str], None],
        keys: LinkKeys | None = None,
        *,
        insecure: bool = False,
    ) -> None:
        self._empty_node = empty_node
        self._endpoints = endpoints
        self._notify = notify
        self._keys = keys
        self._insecure = insecure

    def _client(self, endpoints: Sequence[str], cluster_id: str = "") -> ClusterClient:
        return ClusterClient(
            endpoints, keys=self._keys, insecure=self._insecure, cluster_id=cluster_id
        )

    async def seek(self) -> None:
        """Return once the node has a cluster."""
        empty_node = self._empty_node
        client = self._client(self._endpoints)
        try:
            while empty_node.entry is None:
                try:
                    why = await self._try_once(client)
                except AegisError as error:
                    why = f"it cannot join yet. {error}"
                if why and why != empty_node.why:
                    empty_node.why = why
                    self._notify(empty_node.waiting)
                if empty_node.entry is None:
                    await asyncio.sleep(PAUSE_S)
        finally:
            await client.close()

    async def _try_once(self, client: ClusterClient) -> str:
        """Try once. Returns the reason to wait, if there is one."""
        empty_node = self._empty_node
        # A roll call (the status request of `cluster init`) invalidates earlier answers.
        roll_calls = empty_node.roll_calls
        answers = await ask_all(client, self._endpoints)
        members = members_in(answers)
        if any(empty_node.try_join(status, roll_calls) for status in members.values()):
            return ""
        if members:
            await self._join(list(members), next(iter(members.values())).cluster_id)
            return ""
        if refusals := [answer for answer in answers.values() if isinstance(answer, Unauthorized)]:
            return f"it cannot ask all peers. {refusals[0]}"
        silent = [at for at, answer in answers.items() if isinstance(answer, AegisError)]
        if silent:
            return (
                f"nothing answers at {', '.join(silent)}. Start all peers. If this is a new"
                " cluster, then run `aegis cluster init`. If peers were decommissioned, name"
                " present nodes in `peers` instead."
            )
        return "no peer has a cluster. If this is a new one, run `aegis cluster init`."

    async def _join(self, endpoints: Sequence[str], cluster_id: str) -> None:
        """Have the controller admit this node, in the place of its earlier disk if there is one."""
        empty_node = self._empty_node
        # The stored incarnation may be in a copy of this disk, which would be the same member. So
        # draw a new random one.
        me = replace(empty_node.me, incarnation=empty_node.draw())
        client = self._client(endpoints, cluster_id)
        try:
            added = await self._admitted(client, me)
        finally:
            await client.close()
        known = client.metadata
        me = replace(me, node=NodeId(added.node))
        empty_node.enter(
            ClusterEntry(cluster_id, known.release, me, list(known.nodes.values()), False)
        )

    async def _admitted(self, client: ClusterClient, me: NodeInfo) -> NodeAdded:
        """Ask to replace a node, or else to be a new one. Raises the errors of `add_node`."""
        if not self._empty_node.is_duplicate:
            with suppress(ConfigError):
                return await add_node(client, me, client.deadline(ADMIT_S), replaces=True)
            if _namesake(client, me) is not None:  # it runs, or it would have been replaced
                self._empty_node.refuse_as_duplicate()
        try:
            return await add_node(client, me, client.deadline(ADMIT_S))
        except ConfigError as error:
            if (other := _namesake(client, me)) is None:
                raise
            raise ConfigError(
                f"The cluster has another node {me.name}, at {other.host}:{other.base_port}. Give"
                " this one another name, by AEGIS_NAME. To replace that node instead, stop it, and"
                " start this one again with an emptied directory."
            ) from error


def _namesake(client: ClusterClient, me: NodeInfo) -> NodeInfo | None:
    """Return the node that has this one's name at another address."""
    for node in client.metadata.nodes.values():
        if node.name == me.name and (node.host, node.base_port) != (me.host, me.base_port):
            return node
    return None
