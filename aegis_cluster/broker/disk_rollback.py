"""Detects that this shard's disk was restored from an old copy, and then ends the shard.

A mark (`cluster.disk_marks`) is a stored counter that rises as a shard writes. Peers remember each
other's marks, and show them in their handshake (greeting), which comes before any Raft message.

The rule it protects: a disk neither votes for, nor gets a vote from, a shard that has seen more of
it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from msgspec import to_builtins

from aegis_cluster import versions
from aegis_cluster.cluster.disk_marks import DiskMark, DiskMarks
from aegis_cluster.errors import AegisError, CorruptLog
from aegis_cluster.storage.files.checked_file import read_typed, write_checked
from aegis_cluster.wire.messages.base import EmptyReply
from aegis_cluster.wire.messages.peers import AnnounceMark
from aegis_cluster.wire.protocol import convert

if TYPE_CHECKING:
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.network.exchange import Exchange
    from aegis_cluster.broker.network.transport import PeerKey
    from aegis_cluster.wire.protocol import Reply

MARKS_NAME: Final = "marks"
CHECK_MS: Final = 100
STORE_EVERY_MS: Final = 1_000
"""A copy that is younger than this may not be recognised."""
WAIT_MS: Final = 2_000


class DiskRolledBack(Exception):
    """The node has to start again as a new member."""


class RollbackDetector:
    """The marks of one shard, in a file of the node's directory."""

    def __init__(self, env: Environment) -> None:
        self._env = env
        self._path = f"{env.store.node_dir}/{MARKS_NAME}-{env.context.shard}"
        self._marks = self._stored = self._read()
        self._syncs: int | None = None
        """The shard's count of fsyncs at its last mark; None before the first mark of this run."""
        self._due_ms = env.now_ms
        self._is_storing = False
        env.registry.register(
            peer_handlers={AnnounceMark: self._on_mark}, jobs=[(CHECK_MS, self._maybe_store_mark)]
        )

    def _read(self) -> DiskMarks:
        """A shard that has lost its marks cannot prove its age, and counts as a copy."""
        disk = self._env.store.disk
        version = versions.DISK_MARKS.newest
        try:
            return read_typed(disk, self._path, kind=MARKS_NAME, version=version, shape=DiskMarks)
        except FileNotFoundError, CorruptLog:
            return DiskMarks()

    # ---- greetings

    def show(self, node: int, shard: int) -> list[DiskMark]:
        """Return what is known of a shard, for the greeting."""
        return self._marks.of(node, shard)

    def check(self, node: int, shown: Sequence[Any]) -> None:
        """Raise `DiskRolledBack` if a node has seen more of this disk than it has."""
        context = self._env.context
        if self._stored.lacks(context.me, convert(list[DiskMark], shown)):
            raise DiskRolledBack(
                f"The disk of {context.name} has gone back in time: node {node} has seen it in a"
                " later state. It is a copy or a snapshot, and may have forgotten votes and"
                " records. So it starts again as a new member, and the other replicas bring it up"
                " to date. Nothing on it is deleted before that."
            )

    def link_up(self, key: PeerKey) -> None:
        if self._syncs is not None:
            self._announce(key)

    # ---- new marks

    def _on_mark(self, exchange: Exchange, request: AnnounceMark) -> None:
        hello = exchange.client.hello
        assert hello is not None, "a peer has greeted"
        if all(mark.run != hello.boot_id for mark in self.show(hello.node, hello.shard)):
            self._due_ms = self._env.now_ms
        mark = DiskMark(hello.incarnation, hello.boot_id, request.number)
        self._marks = self._marks.having_seen(hello.node, hello.shard, mark)
        exchange.reply(EmptyReply())

    def _listeners(self) -> list[PeerKey]:
        return [key for key in self._env.links.connected_peers() if self._listens(key)]

    def _listens(self, key: PeerKey) -> bool:
        hello = self._env.links.greeting(key)
        is_other = key.node != self._env.own_peer_key.node
        return is_other and hello is not None

    def _announce(self, key: PeerKey) -> None:
        if self._listens(key):
            self._env.call(key, AnnounceMark(self._stored.own[-1].number), _ignore, wait_ms=WAIT_MS)

    def _maybe_store_mark(self) -> None:
        env = self._env
        if self._is_storing or env.now_ms < self._due_ms:
            return
        syncs = env.store.rounds.syncs
        has_news = syncs != self._syncs and bool(self._listeners())
        if has_news:
            self._marks = self._marks.advanced(env.context.me, env.context.boot_id)
        if self._marks is self._stored:
            return
        marks = self._marks
        self._is_storing = True

        def done(is_stored: bool) -> None:
            self._is_storing = False
            self._due_ms = env.now_ms + STORE_EVERY_MS
            if is_stored:
                self._stored = marks
            if is_stored and has_news:
                self._syncs = syncs
                for key in self._listeners():
                    self._announce(key)

        env.transport.run_in_thread(lambda: self._write(marks), done)

    def _write(self, marks: DiskMarks) -> bool:
        disk, version = self._env.store.disk, versions.DISK_MARKS.newest
        try:
            write_checked(
                disk, self._path, kind=MARKS_NAME, version=version, body=to_builtins(marks)
            )
        except OSError:  # a full disk is reported by others
            return False
        return True


def _ignore(_reply: Reply | AegisError) -> None:
    """A mark that is lost is announced again with the next link."""
