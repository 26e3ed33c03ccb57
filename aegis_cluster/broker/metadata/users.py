"""Handles requests about users: the controller changes them, and every shard can list them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aegis_cluster.broker.metadata.requests import reply_with_log_index
from aegis_cluster.cluster import users
from aegis_cluster.cluster.notes import set_note
from aegis_cluster.errors import NotReady
from aegis_cluster.wire.messages.notes import AskNote, FoundNote, SetNote
from aegis_cluster.wire.messages.tokens import AddToken, AskTokens, RemoveToken, Tokens
from aegis_cluster.wire.messages.users import AskUsers, RemoveUser, SetUser, Users

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.controller import Controller
    from aegis_cluster.broker.metadata.known import Metadata
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.cluster.metadata_table import MetadataTable


class UserRequests:
    """Handles the requests about users of one shard."""

    def __init__(self, env: Environment, metadata: Metadata, controller: Controller) -> None:
        self._metadata = metadata
        self._controller = controller
        env.registry.register(
            handlers={
                SetUser: self._set,
                RemoveUser: self._remove,
                AskUsers: self._ask,
                AddToken: self._add_token,
                RemoveToken: self._remove_token,
                AskTokens: self._ask_tokens,
                SetNote: self._set_note,
                AskNote: self._ask_note,
            }
        )

    def _set(self, exchange: Exchange, request: SetUser) -> None:
        self._controller.submit(
            lambda table: users.set_user(table, request.user, replace=request.replace),
            reply_with_log_index(exchange),
        )

    def _remove(self, exchange: Exchange, request: RemoveUser) -> None:
        self._controller.submit(
            lambda table: users.remove_user(table, request.name), reply_with_log_index(exchange)
        )

    def _add_token(self, exchange: Exchange, request: AddToken) -> None:
        self._controller.submit(
            lambda table: users.add_token(table, request.token), reply_with_log_index(exchange)
        )

    def _remove_token(self, exchange: Exchange, request: RemoveToken) -> None:
        self._controller.submit(
            lambda table: users.remove_token(table, request.id), reply_with_log_index(exchange)
        )

    def _ask_tokens(self, exchange: Exchange, request: AskTokens) -> None:
        known = self._fresh_table().tokens
        tokens = (
            known[key] for key in (known if request.id is None else known.keys() & [request.id])
        )
        exchange.reply(
            Tokens(tokens=sorted(tokens, key=lambda token: (token.created_ms, token.id)))
        )

    def _set_note(self, exchange: Exchange, request: SetNote) -> None:
        self._controller.submit(
            lambda table: set_note(table, request.note, request.now_ms, replaces=request.replaces),
            reply_with_log_index(exchange),
        )

    def _ask_note(self, exchange: Exchange, request: AskNote) -> None:
        exchange.reply(FoundNote(self._fresh_table().notes.get(request.key)))

    def _fresh_table(self) -> MetadataTable:
        if not self._metadata.is_fresh:  # it may have users that were removed while it was down
            raise NotReady("This node has not caught up with the cluster's metadata.")
        return self._metadata.table()

    def _ask(self, exchange: Exchange, request: AskUsers) -> None:
        known = self._fresh_table().users
        names = known.keys() if request.names is None else known.keys() & request.names
        exchange.reply(Users(users=[known[name] for name in sorted(names)]))
