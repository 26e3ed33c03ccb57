"""Makes a cluster with keys enforce its ACLs, while this shard is the controller."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from aegis_cluster.broker.metadata.keys import key_file_owners
from aegis_cluster.cluster import closing
from aegis_cluster.errors import NotReady
from aegis_cluster.security.acl.model import Mode

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.controller import Controller

EVERY_MS: Final = 50


class Closing:
    """Looks again whenever the ACLs, the release or the key files have changed."""

    def __init__(self, env: Environment, controller: Controller) -> None:
        self._env = env
        self._controller = controller
        self._settled: object = None
        if env.context.has_keys and env.context.shard == 0:
            env.registry.register(jobs=[(EVERY_MS, self._close)])

    def _close(self) -> None:
        env = self._env
        table = env.metadata
        state = table.acls.version, table.release, env.context.client_keys()
        if state == self._settled or env.controller != env.own_peer_key:
            return
        decide = partial(
            closing.on_start, key_owners=key_file_owners(env), has_secret=env.context.has_secret
        )

        def answered(result: object, _index: int) -> None:
            if result is None:
                self._settled = state

        self._controller.submit(decide, answered)


def require_closed(env: Environment) -> None:
    """Raise `NotReady` in the moment between a cluster's founding and its first ACLs."""
    table = env.metadata
    release = max(env.context.finalized, table.release)
    if env.context.has_keys and table.acls.mode is Mode.OFF and closing.is_closed(release):
        raise NotReady("The cluster is setting up its ACLs.")
