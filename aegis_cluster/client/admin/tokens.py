"""Adds, lists and removes the tokens with which users log in to HTTP."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.wire.messages.tokens import AddToken, AskTokens, RemoveToken

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.wire.messages.tokens import Token


async def add_token(cluster: ClusterClient, token: Token, deadline: float) -> None:
    """Add a token on all nodes that answer. Raises `Refused`."""
    await _change(cluster, AddToken(token), deadline)


async def remove_token(cluster: ClusterClient, token_id: str, deadline: float) -> None:
    """Remove a token on all nodes that answer. Raises `Refused`."""
    await _change(cluster, RemoveToken(token_id), deadline)


async def _change(cluster: ClusterClient, change: AddToken | RemoveToken, deadline: float) -> None:
    done = await cluster.ask_controller(change, deadline)
    # Wait until the reachable nodes have applied this entry of the metadata log.
    await cluster.await_propagation(done.index, deadline)


async def tokens_of(cluster: ClusterClient, token_id: str | None, deadline: float) -> list[Token]:
    """The token with this id, or all, the oldest first. Raises `Unavailable`."""
    return (await cluster.ask_any(AskTokens(token_id), deadline)).tokens
