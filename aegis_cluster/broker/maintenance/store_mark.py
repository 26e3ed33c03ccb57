"""Lets the metadata say that remote storage has its mark, for as long as a topic may use it.

A node that joins later then knows that a store without the mark is the wrong one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from aegis_cluster import versions
from aegis_cluster.broker.tiering.marked_store import MarkedStore
from aegis_cluster.cluster.metadata import SetStoreMark

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.controller import Controller
    from aegis_cluster.broker.tiering.store import RemoteStore
    from aegis_cluster.errors import AegisError

EVERY_MS: Final = 1_000


class StoreMarking:
    """Acts while this shard is the controller."""

    def __init__(self, env: Environment, store: RemoteStore, controller: Controller) -> None:
        self._env = env
        self._store = store
        self._controller = controller
        self._is_busy = False
        env.registry.register(jobs=[(EVERY_MS, self._check)])

    def _check(self) -> None:
        env = self._env
        table = env.metadata
        if self._is_busy or env.controller != env.own_peer_key:
            return
        if not any(topic.settings.was_tiered for topic in table.topics.values()):
            if table.store_mark:
                self._set("")
        elif not self._store.is_marked and versions.supports_feature(
            versions.STORE_MARKS, table.release
        ):
            self._is_busy = True
            self._store.request("write its mark", MarkedStore.confirm, self._confirmed)

    def _confirmed(self, error: AegisError | None) -> None:
        self._is_busy = False
        if error is None:
            self._set(self._env.context.cluster_id)

    def _set(self, mark: str) -> None:
        self._controller.submit(
            lambda table: None if table.store_mark == mark else SetStoreMark(mark), lambda *_: None
        )
