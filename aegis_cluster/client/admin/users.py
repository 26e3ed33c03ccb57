"""Collects all that a cluster knows of its users: keys, passwords, tokens, ACLs and quotas."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aegis_cluster.basics.concurrency.tasks import map_concurrently
from aegis_cluster.client.admin.acls import change_rules, read_acls, read_grants, record_grants
from aegis_cluster.client.admin.quotas import list_quotas, set_quotas
from aegis_cluster.client.admin.tokens import tokens_of
from aegis_cluster.errors import AegisError, Forbidden
from aegis_cluster.security.acl.model import user_of
from aegis_cluster.wire.messages.quotas import Direction, QuotaChange
from aegis_cluster.wire.messages.users import AskKeys

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.security.acl.model import Mode, Rule
    from aegis_cluster.wire.descriptions import NodeInfo
    from aegis_cluster.wire.messages.quotas import Quota
    from aegis_cluster.wire.messages.tokens import Token
    from aegis_cluster.wire.messages.users import Key

NODE_S: Final = 5.0
"""The longest wait for a node to list its keys."""


class ClusterKey(NamedTuple):
    """A `Key`, with the names of the nodes that have its file."""

    user: str
    public: str
    file: str
    state: str
    warning: str
    nodes: tuple[str, ...]


async def list_keys(
    cluster: ClusterClient, user: str | None, deadline: float
) -> tuple[list[ClusterKey], list[str]]:
    """Return the client keys of a user, or of all, and a sentence for each node whose keys are
    unknown. Raises `Forbidden`."""
    until = min(deadline, cluster.deadline_in(NODE_S))
    unknown = []

    async def ask(node: NodeInfo) -> list[Key]:
        endpoint = cluster.metadata.routes.control(node)
        try:
            return (await cluster.ask(endpoint, AskKeys(user), until, connect_s=NODE_S)).keys
        except Forbidden:
            raise
        except AegisError as error:
            unknown.append(f"The keys that {node.name} accepts are unknown: {error}")
            return []

    has_keys = cluster.has_keys or cluster.metadata.user
    nodes = [node for _, node in sorted(cluster.metadata.nodes.items()) if has_keys]
    holders: dict[tuple[Any, ...], list[str]] = {}
    for node, keys in zip(nodes, await map_concurrently(ask, nodes), strict=True):
        for key in keys:
            holders.setdefault(tuple(key), []).append(node.name)
    return sorted(ClusterKey._make((*key, (*at,))) for key, at in holders.items()), sorted(unknown)


async def credentials_of(cluster: ClusterClient, user: str, deadline: float) -> set[str] | None:
    """Return the states of a user's keys at any one node, and "password" if it has one. None: that
    is unknown."""
    with suppress(AegisError):
        states = {key.state for key in (await cluster.ask_any(AskKeys(user), deadline)).keys}
        return states | {"password" for _ in await cluster.users([user], deadline)}
    return None


@dataclass(slots=True)
class Account:
    """All that is stored under one user's name."""

    keys: list[ClusterKey] = field(default_factory=list)
    has_password: bool = False
    tokens: list[Token] = field(default_factory=list)
    rules: list[Rule] = field(default_factory=list)
    quotas: list[Quota] = field(default_factory=list)


@dataclass(slots=True)
class Accounts:
    """All users.

    by_name: also has `*` for everybody's ACLs, and `DEFAULT` for default quotas.
    unknown: a sentence for each part that could not be read.
    """

    mode: Mode
    unknown: list[str]
    by_name: dict[str, Account] = field(default_factory=dict)

    def of(self, name: str | None) -> Account:
        return Account() if name is None else self.by_name.setdefault(name, Account())


async def read_accounts(cluster: ClusterClient, deadline: float) -> Accounts:
    """Read all users. Raises `Forbidden` without `describe` on the cluster."""
    acls = await read_acls(cluster, deadline)
    accounts = Accounts(acls.mode, [])
    for rule in sorted(acls.rules):
        accounts.of(user_of(rule.principal)).rules.append(rule)
    for user in await cluster.users(None, deadline):
        accounts.of(user.name).has_password = True
    try:
        for token in await tokens_of(cluster, None, deadline):
            accounts.of(token.user).tokens.append(token)
    except Forbidden:
        accounts.unknown.append("Tokens are unknown: only administrators see them.")
    try:
        for quota in await list_quotas(cluster, deadline):
            accounts.of(quota.entity.user).quotas.append(quota)
    except Forbidden:
        accounts.unknown.append("Quotas are unknown without `describe_configs` on the cluster.")
    keys, unknown = await list_keys(cluster, None, deadline)
    accounts.unknown += unknown
    for key in keys:
        accounts.of(key.user).keys.append(key)
    return accounts


async def purge_account(
    cluster: ClusterClient, name: str, account: Account, deadline: float
) -> None:
    """Remove the quotas and ACLs of a user, and the grants that record how ACLs were added."""
    for quota in account.quotas:
        await set_quotas(
            cluster, [QuotaChange(quota.entity, way, None) for way in Direction], deadline
        )
    await record_grants(cluster, await read_grants(cluster, name, deadline), set(), deadline)
    await change_rules(cluster, (), account.rules, deadline)
