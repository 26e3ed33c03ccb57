"""Asks nodes whether they have a cluster."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import AegisError, ConfigError
from aegis_cluster.wire.messages.bootstrap import AskBootstrapStatus, BootstrapStatus

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient

ANSWER_S: Final = 3.0
PAUSE_S: Final = 0.25
"""The time between two attempts."""

type Answers = Mapping[str, BootstrapStatus | AegisError]
"""By control endpoint."""


async def ask_all(
    client: ClusterClient,
    endpoints: Iterable[str],
    *,
    is_roll_call: bool = False,
    deadline: float = math.inf,
) -> Answers:
    """Ask each node once, all at the same time. A roll call precedes the creation of a cluster, and
    makes empty nodes ignore the answers to their own earlier requests."""
    until = min(deadline, client.deadline(ANSWER_S))

    async def ask(endpoint: str) -> BootstrapStatus | AegisError:
        try:
            return await client.ask(endpoint, AskBootstrapStatus(is_roll_call), until)
        except AegisError as error:
            return error

    wanted = list(dict.fromkeys(endpoints))
    return dict(zip(wanted, await asyncio.gather(*map(ask, wanted)), strict=True))


def members_in(answers: Answers) -> dict[str, BootstrapStatus]:
    """Return the answers of the nodes that have a cluster. Raises `ConfigError` if they differ."""
    members = {
        at: answer
        for at, answer in answers.items()
        if isinstance(answer, BootstrapStatus) and answer.cluster_id
    }
    places = {status.cluster_id: at for at, status in members.items()}
    if len(places) > 1:
        named = ", and ".join(f"{at} to {cluster_id}" for cluster_id, at in places.items())
        raise ConfigError(f"The peers belong to different clusters: {named}. Correct `peers`.")
    return members
