"""Handles requests about users: the controller changes them, and every shard can name them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.broker.metadata.requests import with_index
from aegis_cluster.cluster import users
from aegis_cluster.errors import NotReady
from aegis_cluster.wire.messages.users import AskUsers, RemoveUser, SetUser, Users

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.controller import Controller
    from aegis_cluster.broker.metadata.known import Metadata
    from aegis_cluster.broker.network.exchange import Exchange


class UserRequests:
    """Handles the requests about users of one shard."""

    def __init__(self, env: Environment, metadata: Metadata, controller: Controller) -> None:
        self._metadata = metadata
        self._controller = controller
        env.parts.register(
            handlers={SetUser: self._set, RemoveUser: self._remove, AskUsers: self._ask}
        )

    def _set(self, exchange: Exchange, request: SetUser) -> None:
        self._controller.submit(
            lambda table: users.set_user(table, request.user, replace=request.replace),
            with_index(exchange),
        )

    def _remove(self, exchange: Exchange, request: RemoveUser) -> None:
        self._controller.submit(
            lambda table: users.remove_user(table, request.name), with_index(exchange)
        )

    def _ask(self, exchange: Exchange, request: AskUsers) -> None:
        if not self._metadata.is_fresh:  # it may have users that were removed while it was down
            raise NotReady("This node has not caught up with the cluster's metadata.")
        known = self._metadata.table().users
        names = known.keys() if request.names is None else known.keys() & request.names
        exchange.reply(Users([known[name] for name in sorted(names)]))
