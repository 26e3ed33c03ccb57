"""Changes and lists a cluster's ACL rules, and caches them for a gateway.

A grant records the options of one `aegis acl add`, from which rules were made.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from itertools import chain
from typing import TYPE_CHECKING, Final

from aegis_cluster.errors import AegisError
from aegis_cluster.security.acl.authorizer import Authorizer
from aegis_cluster.security.acl.model import ANONYMOUS, Caller, Effect, Mode, check_rule, plain_host
from aegis_cluster.security.acl.table import Acls
from aegis_cluster.wire.messages.acls import (
    AskAcls,
    AskGrants,
    ChangeGrants,
    ChangeRules,
    SetMode,
    in_chunks,
)

if TYPE_CHECKING:
    from aegis_cluster.client.connection.cluster import ClusterClient
    from aegis_cluster.security.acl.grants import Grant
    from aegis_cluster.security.acl.model import Rule

FOLLOW_S: Final = 0.5
"""Seconds between a gateway's requests for changes."""
FOLLOW_REPLY_S: Final = 10.0


async def change_rules(
    cluster: ClusterClient, added: Iterable[Rule], removed: Iterable[Rule], deadline: float
) -> None:
    """Add and remove rules, on all nodes that answer. Raises `ConfigError`, `Refused`.

    Up to `RULES_AT_ONCE_MAX` change at once. Of more, those go first that reduce access.
    """
    new = dict.fromkeys(added)
    for rule in new:
        check_rule(rule)
    steps = [(rule, True) for rule in new] + [(rule, False) for rule in removed if rule not in new]
    steps.sort(key=lambda step: (step[0].effect is Effect.DENY) != step[1])
    index = 0
    for some in in_chunks(steps):
        request = ChangeRules(
            [rule for rule, is_new in some if is_new], [rule for rule, is_new in some if not is_new]
        )
        index = (await cluster.ask_controller(request, deadline)).index
    # Wait until the reachable nodes have applied this entry of the metadata log.
    await cluster.await_propagation(index, deadline)


async def read_grants(cluster: ClusterClient, user: str, deadline: float) -> set[Grant]:
    """Return the recorded grants of a user."""
    return {*chain(*(await cluster.ask_controller(AskGrants(user), deadline)).chunks)}


async def record_grants(
    cluster: ClusterClient, before: set[Grant], after: set[Grant], deadline: float
) -> None:
    """Change the recorded grants."""
    for some in in_chunks(sorted(after - before)):
        await cluster.ask_controller(ChangeGrants(some, []), deadline)
    for some in in_chunks(sorted(before - after)):
        await cluster.ask_controller(ChangeGrants([], some), deadline)


async def set_mode(
    cluster: ClusterClient, mode: Mode, deadline: float, *, without_keys: bool = False
) -> None:
    """Set the mode, on all nodes that answer. Raises `Refused`, also if nobody could change the
    rules afterwards.

    without_keys: enforce ACLs at the gateways although native clients have no keys to
        authenticate with.
    """
    done = await cluster.ask_controller(SetMode(mode, without_keys), deadline)
    await cluster.await_propagation(done.index, deadline)


async def read_acls(cluster: ClusterClient, deadline: float) -> Acls:
    """The mode and all rules. Raises `Forbidden`, `Unavailable`."""
    copy = AclCache(cluster)
    await copy.refresh(deadline)
    return copy.acls


class AclCache:
    """A copy of the cluster's ACLs. While no node answers, it stays as it is."""

    def __init__(self, cluster: ClusterClient) -> None:
        self._cluster = cluster
        self.acls = Acls(Mode.ENFORCE)
        """The ACLs, which allow nothing until the first answer."""
        self.is_known = False
        self.has_keys = False
        """Whether the nodes know their native clients by keys, so that rules hold for these."""
        self.authorizer = Authorizer(lambda: self.acls)
        self.on_change: list[Callable[[], None]] = []

    async def ready(self, deadline: float) -> None:
        """Wait for the first answer. Raises `Unavailable`."""
        if not self.is_known:
            await self.refresh(deadline)

    async def follow(self) -> None:
        """Keep the copy up to date, until this is cancelled."""
        while True:
            with contextlib.suppress(AegisError):
                await self.refresh(self._cluster.now() + FOLLOW_REPLY_S)
            await asyncio.sleep(FOLLOW_S)

    async def refresh(self, deadline: float) -> None:
        """Get what has changed. Raises `Forbidden`, `Unavailable`."""
        asked = AskAcls(self.acls.version if self.is_known else None)
        reply = await self._cluster.ask_any(asked, deadline)
        self.has_keys = reply.has_keys
        if self.is_known and reply.version <= self.acls.version:
            return
        added = list(chain(*reply.added))
        removed = list(chain(*reply.removed))
        if reply.is_whole:
            self._take(Acls(reply.mode, added, reply.version))
        else:
            self.acls.change(reply.version, reply.mode, added, removed)
            self._take(self.acls)

    def _take(self, acls: Acls) -> None:
        self.acls = acls
        self.is_known = True
        for changed in self.on_change:
            changed()

    @property
    def names_anonymous(self) -> bool:
        """Whether an administrator, or an upgrade, has given rights to clients without a login."""
        return self.acls.rules.allows_something(ANONYMOUS)

    def caller_on_links(self, caller: Caller) -> Caller:
        """The caller for `ClusterClient.link`. Hosts that no rule names share their links."""
        host = plain_host(caller.host)
        return caller._replace(host=host if self.acls.rules.names_host(host) else "")
