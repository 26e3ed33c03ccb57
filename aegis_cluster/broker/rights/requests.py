"""Handles requests about rules: the controller changes them, and every shard can name them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.broker.metadata.requests import with_index
from aegis_cluster.cluster import rights as decisions
from aegis_cluster.errors import NotReady
from aegis_cluster.limits import RULES_AT_ONCE_MAX
from aegis_cluster.wire.messages.rights import AskRights, ChangeRules, KnownRights, SetMode

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.controller import Controller, Decide
    from aegis_cluster.broker.metadata.known import Metadata
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.rights.model import Rule


class RightsRequests:
    """Handles the requests about rules of one shard."""

    def __init__(self, env: Environment, metadata: Metadata, controller: Controller) -> None:
        self._env = env
        self._metadata = metadata
        self._controller = controller
        env.parts.register(
            handlers={ChangeRules: self._change, SetMode: self._set_mode, AskRights: self._ask}
        )

    def _change(self, exchange: Exchange, request: ChangeRules) -> None:
        self._submit(exchange, lambda table: decisions.change_rules(table, *request))

    def _set_mode(self, exchange: Exchange, request: SetMode) -> None:
        self._submit(exchange, lambda table: decisions.set_mode(table, request.mode))

    def _submit(self, exchange: Exchange, decide: Decide) -> None:
        self._controller.submit(decide, with_index(exchange))

    def _ask(self, exchange: Exchange, request: AskRights) -> None:
        rights = self._env.table.rights
        if not self._metadata.is_fresh or (request.version or 0) > rights.version:
            raise NotReady("This node has not caught up with the cluster's metadata.")
        changed = None if request.version is None else rights.changes.since(request.version)
        listed = list(rights.rules) if changed is None else changed
        added = _pieces([rule for rule in listed if rule in rights.rules])
        removed = _pieces([rule for rule in listed if rule not in rights.rules])
        has_keys = exchange.client.key_owner is not None
        exchange.reply(
            KnownRights(rights.version, rights.mode, has_keys, changed is None, added, removed)
        )


def _pieces(rules: list[Rule]) -> list[list[Rule]]:
    return [rules[at : at + RULES_AT_ONCE_MAX] for at in range(0, len(rules), RULES_AT_ONCE_MAX)]
