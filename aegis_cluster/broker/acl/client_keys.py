"""Lists the client keys that a node accepts, warns of doubtful ones, issues and revokes keys."""

from __future__ import annotations

import logging
from collections import Counter
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.metadata.keys import ISSUED, keys_of
from aegis_cluster.broker.metadata.requests import reply_with_log_index
from aegis_cluster.cluster.acls import KeyUsers, has_administrator
from aegis_cluster.cluster.users import issue_key, revoke_keys
from aegis_cluster.errors import Refused
from aegis_cluster.security.key_owner import KeyOwner
from aegis_cluster.security.keys import is_key_name
from aegis_cluster.wire.messages.users import AskKeys, IssueKey, Key, Keys, RevokeKeys

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.controller import Controller
    from aegis_cluster.broker.network.exchange import Exchange

CHECK_MS: Final = 1_000

log = logging.getLogger(__name__)


class KeyRequests:
    """Handles the requests about keys of one shard. The first shard warns for its node."""

    def __init__(self, env: Environment, controller: Controller) -> None:
        self._env = env
        self._controller = controller
        self._seen: object = None
        self._warned: set[str] = set()
        env.registry.register(
            handlers={AskKeys: self._ask, IssueKey: self._issue, RevokeKeys: self._revoke},
            jobs=[] if env.context.shard else [(CHECK_MS, self._warn)],
        )

    def _ask(self, exchange: Exchange, request: AskKeys) -> None:
        keys = [key for key in self._with_warnings() if request.user in (None, key.user)]
        exchange.reply(Keys(keys=keys))

    def _issue(self, exchange: Exchange, request: IssueKey) -> None:
        if not is_key_name(request.user):
            raise Refused(f"{request.user!r} cannot name a key.")
        self._controller.submit(
            lambda table: issue_key(table, request.user, request.public),
            reply_with_log_index(exchange),
        )

    def _revoke(self, exchange: Exchange, request: RevokeKeys) -> None:
        proof = exchange.client.proof  # the authenticated identity of the caller's key
        if proof and KeyOwner.read(proof).key in request.keys:
            raise Refused(
                f"This command uses a key of {request.user!r}, and would lock itself out. Run it as"
                " another administrator, or with --keep-keys."
            )
        self._controller.submit(
            lambda table: revoke_keys(table, request.user, request.keys),
            reply_with_log_index(exchange),
        )

    def _warn(self) -> None:
        now = self._env.context.client_keys(), self._env.metadata.acls.version
        if now != self._seen:
            warnings = {key.warning for key in self._with_warnings() if key.warning}
            for warning in sorted(warnings - self._warned):
                log.warning("%s Delete the file unless that is meant.", warning)
            self._seen = now
            self._warned = warnings

    def _with_warnings(self) -> list[Key]:
        """Return the keys, with a warning where a file's name hides whose key the file holds."""
        keys = keys_of(self._env)
        rules = self._env.metadata.acls.rules
        active = [key for key in keys if key.state == "active"]
        counts = Counter(key.user for key in active)
        for key in (key for key in active if key.file != ISSUED):
            stem = key.file.removesuffix(".pub")
            is_additional = counts[key.user] > 1 and stem != key.user
            if is_additional and has_administrator(rules, KeyUsers([key.user], "")):
                key.warning = f"{key.file!r} holds a further key of the administrator {key.user!r}."
            elif not stem.lower().startswith(key.user.lower()):
                key.warning = (
                    f"{key.file!r} holds a key of the user {key.user!r}, despite its name."
                )
        return keys
