"""Looks for the cluster of a node with an empty disk, and enters it. It never founds one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from aegis_cluster.client.admin.joining import add_node
from aegis_cluster.client.connection.cluster import ClusterClient
from aegis_cluster.errors import AegisError, ConfigError, Unauthorized
from aegis_cluster.ids import NodeId
from aegis_cluster.node.founding.asking import PAUSE_S, ask_all, members_in
from aegis_cluster.node.founding.candidate import Entry

if TYPE_CHECKING:
    from aegis_cluster.node.founding.candidate import Candidate
    from aegis_cluster.security.keys import LinkKeys

ADMIT_S: Final = 5.0


class Seeker:
    """Asks the other nodes until this one has a cluster.

    endpoints: the control endpoints of the other nodes.
    tell: gets each new reason to wait.
    """

    def __init__(
        self,
        candidate: Candidate,
        endpoints: Sequence[str],
        tell: Callable[[str], None],
        keys: LinkKeys | None = None,
        *,
        insecure: bool = False,
    ) -> None:
        self._candidate = candidate
        self._endpoints = endpoints
        self._tell = tell
        self._keys = keys
        self._insecure = insecure

    def _client(self, endpoints: Sequence[str], cluster_id: str = "") -> ClusterClient:
        return ClusterClient(
            endpoints, keys=self._keys, insecure=self._insecure, cluster_id=cluster_id
        )

    async def seek(self) -> None:
        """Return once the candidate has a cluster."""
        candidate = self._candidate
        client = self._client(self._endpoints)
        try:
            while candidate.entry is None:
                try:
                    why = await self._look(client)
                except AegisError as error:
                    why = f"it cannot join yet. {error}"
                if why and why != candidate.why:
                    candidate.why = why
                    self._tell(candidate.waiting)
                if candidate.entry is None:
                    await asyncio.sleep(PAUSE_S)
        finally:
            await client.close()

    async def _look(self, client: ClusterClient) -> str:
        """Try once. Returns the reason to wait, if there is one."""
        candidate = self._candidate
        roll_calls = candidate.roll_calls
        answers = await ask_all(client, self._endpoints)
        members = members_in(answers)
        if any(candidate.heard(standing, roll_calls) for standing in members.values()):
            return ""
        if members:
            await self._join(list(members), next(iter(members.values())).cluster_id)
            return ""
        if refusals := [it for it in answers.values() if isinstance(it, Unauthorized)]:
            return f"it cannot ask all peers. {refusals[0]}"
        silent = [at for at, answer in answers.items() if isinstance(answer, AegisError)]
        if silent:
            return (
                f"nothing answers at {', '.join(silent)}. Start all peers. If this is a new"
                " cluster, then run `aegis cluster init`."
            )
        return "no peer has a cluster. If this is a new one, run `aegis cluster init`."

    async def _join(self, endpoints: Sequence[str], cluster_id: str) -> None:
        """Have the controller admit this node, in the place of its earlier disk if there is one."""
        candidate = self._candidate
        # The stored incarnation may be in a copy of this disk, which would be the same member.
        me = replace(candidate.me, incarnation=candidate.draw())
        client = self._client(endpoints, cluster_id)
        try:
            try:
                added = await add_node(client, me, client.deadline(ADMIT_S), replaces=True)
            except ConfigError:
                added = await add_node(client, me, client.deadline(ADMIT_S))
        finally:
            await client.close()
        known = client.metadata
        me = replace(me, node=NodeId(added.node))
        candidate.enter(Entry(cluster_id, known.release, me, list(known.nodes.values()), False))
