"""Handles requests about ACL rules: the controller changes them, and every shard can list them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from aegis_cluster.broker.acl.client_keys import KeyRequests
from aegis_cluster.broker.acl.closing import require_closed
from aegis_cluster.broker.metadata.keys import key_owners
from aegis_cluster.broker.metadata.requests import reply_with_log_index
from aegis_cluster.cluster import acls as decisions
from aegis_cluster.cluster.closing import FIRST_ADMINISTRATORS
from aegis_cluster.errors import NotReady
from aegis_cluster.ids import METADATA_LOG
from aegis_cluster.security.acl.model import Mode
from aegis_cluster.wire.messages.acls import (
    AskAcls,
    AskGrants,
    ChangeGrants,
    ChangeRules,
    CheckAcls,
    Grants,
    KnownAcls,
    SetMode,
    in_chunks,
)
from aegis_cluster.wire.messages.base import EmptyReply

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.controller import Controller
    from aegis_cluster.broker.metadata.known import Metadata
    from aegis_cluster.broker.network.clients import Client
    from aegis_cluster.broker.network.exchange import Exchange


class AclRequests:
    """Handles the requests about rules of one shard."""

    def __init__(self, env: Environment, metadata: Metadata, controller: Controller) -> None:
        self._env = env
        self._metadata = metadata
        self._controller = controller
        KeyRequests(env, controller)
        env.registry.register(
            handlers={
                ChangeRules: self._change,
                SetMode: self._set_mode,
                AskAcls: self._ask,
                CheckAcls: self._check,
                ChangeGrants: self._change_grants,
                AskGrants: self._ask_grants,
            },
            report=self.report,
        )

    def _change(self, exchange: Exchange, request: ChangeRules) -> None:
        added = request.added
        removed = request.removed
        key_users = self._key_users(exchange.client)
        self._controller.submit(
            lambda table: decisions.change_rules(table, added, removed, key_users),
            reply_with_log_index(exchange),
        )

    def _set_mode(self, exchange: Exchange, request: SetMode) -> None:
        mode = request.mode
        key_users = self._key_users(exchange.client)
        self._controller.submit(
            lambda table: decisions.set_mode(
                table, mode, key_users, without_keys=request.without_keys
            ),
            reply_with_log_index(exchange),
        )

    def _key_users(self, client: Client) -> decisions.KeyUsers | None:
        if client.key_owner is None:
            return None
        has_secret = self._env.context.has_secret
        return decisions.KeyUsers(key_owners(self._env), client.key_owner.host, has_secret)

    def report(self) -> list[dict[str, Any]]:
        """Warn if the last administrator's key was withdrawn, which a node cannot refuse."""
        env = self._env
        acls = self._env.metadata.acls
        if acls.mode is not Mode.ENFORCE or env.context.shard or not env.context.client_keys():
            return []
        if decisions.has_administrator(acls.rules, decisions.KeyUsers(key_owners(env), "")):
            return []
        name = next(iter(decisions.administrators_in(acls.rules)), FIRST_ADMINISTRATORS[0])
        why = (
            f"{env.context.name} accepts no key of an administrator, so nobody can change the"
            f" ACLs there. Make one (`aegis keys new {name}`), and copy its .pub file among the"
            " clients of all nodes."
        )
        return [{"group": METADATA_LOG, "topic": "", "about": "rights", "why": why}]

    def _ask(self, exchange: Exchange, request: AskAcls) -> None:
        acls = self._env.metadata.acls
        if not self._metadata.is_fresh or (request.version or 0) > acls.version:
            raise NotReady("This node has not caught up with the cluster's metadata.")
        require_closed(self._env)
        changed = None if request.version is None else acls.changes.since(request.version)
        listed = list(acls.rules) if changed is None else changed
        added = in_chunks([rule for rule in listed if rule in acls.rules])
        removed = in_chunks([rule for rule in listed if rule not in acls.rules])
        has_keys = exchange.client.key_owner is not None
        exchange.reply(
            KnownAcls(
                version=acls.version,
                mode=acls.mode,
                has_keys=has_keys,
                is_whole=changed is None,
                added=added,
                removed=removed,
            )
        )

    def _check(self, exchange: Exchange, request: CheckAcls) -> None:
        authorizer = self._env.authorizer
        caller = exchange.client.caller
        missing = [n for n in request.needs if not authorizer.allows(caller, request.api.name, n)]
        if missing:
            raise authorizer.forbidden(caller, missing[0])
        exchange.reply(EmptyReply())

    def _change_grants(self, exchange: Exchange, request: ChangeGrants) -> None:
        self._controller.submit(
            lambda table: decisions.change_grants(table, request.added, request.removed),
            reply_with_log_index(exchange),
        )

    def _ask_grants(self, exchange: Exchange, request: AskGrants) -> None:
        self._env.leader(METADATA_LOG)
        grants = [grant for grant in self._metadata.table().grants if grant.user == request.user]
        exchange.reply(Grants(chunks=in_chunks(grants)))
