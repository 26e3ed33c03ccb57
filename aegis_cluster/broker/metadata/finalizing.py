"""Finalizes the cluster at a release, after which older programs can't open its data.

The idea: the controller decides this and writes it to the log of `__cluster/0`. Each node's first
shard then notes it in the file `identity`, which an older program refuses to open. A cluster that
was created by this release has the note from the start, and its first controller adds it to the
log.

The rule it protects: no node loses its way back to the older release without its operator's
consent. Every process of every node has to run the new program, and to answer unless the operator
has given the node up. A node that is alone in its cluster may finalize by itself, once it is asked
for something that the older program can't read, and only as far as that needs.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster import versions
from aegis_cluster.broker.metadata.keys import key_owners
from aegis_cluster.broker.network.transport import PeerKey
from aegis_cluster.cluster import closing, controller, following
from aegis_cluster.errors import AegisError, NotReady
from aegis_cluster.ids import LogIndex, ShardId
from aegis_cluster.security.acl.open_listeners import kinds_without_login

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.metadata.controller import Controller
    from aegis_cluster.cluster.controller import Running
    from aegis_cluster.cluster.metadata import Command
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.wire.descriptions import NodeInfo

    Answer = Callable[[Command | AegisError | None, LogIndex], None]

AGAIN_MS: Final = 1_000
"""The delay before another attempt, after a failed write or an uncommitted decision."""

log = logging.getLogger(__name__)


def _ignore(_result: Any, _index: LogIndex) -> None:
    """Ignore the result, because a later check tries again."""


class UpgradeFinalizer:
    """Keeps this node's data and the metadata log at the same release.

    note: durably writes a release to this node's `identity`. It may raise `OSError`.
    """

    def __init__(
        self, env: Environment, controller: Controller, note: Callable[[int], None]
    ) -> None:
        self._env = env
        self._controller = controller
        self._note = note
        self.release = env.context.finalized
        """The release that this node has noted and follows."""
        self._busy = False
        self._next_check_ms = env.now_ms
        env.links.finalized = self.release
        env.registry.register(follow=self.tick)

    def tick(self) -> None:
        """Update the node's file or the log, whichever is at the older release."""
        env = self._env
        decided = env.metadata.release
        env.links.finalized = max(self.release, decided)
        if self._busy or env.now_ms < self._next_check_ms or self.release == decided:
            return
        self._next_check_ms = env.now_ms + AGAIN_MS
        if self.release < decided:
            self._persist(decided)
        else:
            wanted = self.release
            self._controller.submit(
                lambda table: controller.missing_finalize_command(table, wanted), _ignore
            )

    def _persist(self, release: int) -> None:
        if self._env.context.shard != 0:
            self.release = release
            return
        self._busy = True

        def write() -> OSError | None:
            try:
                self._note(release)
            except OSError as error:
                return error
            return None

        def done(error: OSError | None) -> None:
            self._busy = False
            if error is not None:
                log.warning("Cannot record yet that the cluster is finalized: %s", error)
                return
            self.release = release
            log.info(
                "The cluster is finalized at release %s: no older release opens this node's data.",
                versions.name_of(release),
            )

        self._env.transport.run_in_thread(write, done)

    # ---- on the controller

    def finalize(
        self,
        answer: Answer,
        release: int = versions.NEWEST,
        without: Sequence[str] = (),
        open_listeners: Sequence[str] = (),
    ) -> None:
        """Finalize the cluster at a release, however many lie between.

        `answer` is called once this node has noted the release, or with the reason why that is
        impossible. After `NotReady` the caller may try again.

        without: the names of nodes that the operator has given up, which need not answer.
        open_listeners: those of the other nodes; see `kinds_without_login`.
        """

        def decided(result: Command | AegisError | None, index: LogIndex) -> None:
            if not isinstance(result, AegisError) and self.release < release:
                result = NotReady("This node is still recording that the cluster is finalized.")
            answer(result, index)

        def decide(table: MetadataTable) -> list[Command]:
            running = {node: self._running(info) for node, info in table.nodes.items()}
            command = controller.finalize(table, running, release, without)
            if command is None:
                return []
            closing_first = self._closing(table, release, open_listeners)
            return [*closing_first, command, *following.on_upgrade(table, release)]

        self._controller.submit(decide, decided)

    def _closing(
        self, table: MetadataTable, release: int, open_listeners: Sequence[str]
    ) -> list[Command]:
        env = self._env
        is_due = closing.is_closed(release) and not closing.is_closed(table.release)
        if not (env.context.has_keys and is_due):
            return []
        listeners = {*open_listeners, *kinds_without_login(env.context.machine())}
        return closing.on_upgrade(table, key_owners(env), listeners)

    def begins_for(self, wanted: str, release: int) -> bool:
        """Whether this node finalizes its cluster by itself now.

        It does so if it is the only node and was asked for something that the older release can't
        read.

        release: the first one that can.
        """
        table = self._env.metadata
        if not self.release < release <= versions.NEWEST or len(table.nodes) != 1:
            return False
        if table.release < release:
            log.warning(
                "This node finalizes its cluster at release %s, because it was asked for something"
                " that release %s cannot read: %s. The older release can no longer open its data.",
                versions.name_of(release),
                versions.name_of(self.release),
                wanted,
            )
            self.finalize(_ignore, release)
        return True

    def _running(self, info: NodeInfo) -> list[Running | None]:
        """Return the program of each process of a node, or None for one that does not answer."""
        programs: list[Running | None] = []
        for number in range(info.shards):
            key = PeerKey(info.node, ShardId(number))
            if key == self._env.own_peer_key:
                programs.append(controller.Running(versions.NEWEST, versions.PROGRAM))
                continue
            self._env.ensure_link(key)  # so that it answers next time
            hello = self._env.links.greeting(key)
            programs.append(
                None if hello is None else controller.Running(hello.newest, hello.program)
            )
        return programs
