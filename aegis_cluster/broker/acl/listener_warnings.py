"""Warns of listeners without authentication, at a node's start and when ACLs come into use."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from aegis_cluster.security.acl.model import Mode
from aegis_cluster.security.acl.open_listeners import open_listeners

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment

log = logging.getLogger(__name__)


class ListenerWarnings:
    """Logs the warnings once for each node, in its first shard."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._mode = Mode.OFF
        if env.context.shard == 0:
            env.registry.register(follow=self._warn_if_acls_enabled)

    def _warn_if_acls_enabled(self) -> None:
        before = self._mode
        self._mode = self._env.metadata.acls.mode
        if self._mode not in (before, Mode.OFF):
            for listener in open_listeners(self._env.context.machine()):
                log.warning("The cluster has ACLs in use. %s %s", listener.what, listener.do)
