"""The event loop of a shard process. Each turn does these steps in this order:

    wait → finished disk work → peers → links → control → data → step → write → send

All waiting messages are read before anything is written, so a busy shard needs fewer system calls
and syncs for each record. Peers come first, so that a flood of data never delays a heartbeat. While
syncs are quick (`sync_pace`), the loop syncs a round (group commit) of writes itself. Otherwise a
helper thread does it, and new writes gather for the next round. Only one round is being synced at a
time.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, TypeVar

from aegis_cluster.broker.machine_clock import this_machines_clock
from aegis_cluster.broker.maintenance.compaction import compact_here
from aegis_cluster.broker.network.transport import Listener
from aegis_cluster.broker.shard import Shard
from aegis_cluster.broker.sync_pace import SyncPace
from aegis_cluster.broker.tiering.store import RemoteAccess
from aegis_cluster.host import system
from aegis_cluster.limits import (
    ROUNDS_BEHIND_MAX,
    SHARD_DRAIN_BYTES,
    SHARD_DRAIN_MESSAGES,
    SHARD_DRAIN_MS,
    SYNC_BEHIND_MS,
)

if TYPE_CHECKING:
    import random

    from aegis_cluster.archives.archive import Archive
    from aegis_cluster.broker.context import ShardContext
    from aegis_cluster.broker.network.sockets import Sockets
    from aegis_cluster.broker.network.supervisor_channel import SupervisorChannel
    from aegis_cluster.broker.network.transport import PeerKey
    from aegis_cluster.broker.network.workers import Workers
    from aegis_cluster.cluster.address_book import AddressBook
    from aegis_cluster.storage.compaction.job import CompactionJob, CompactionResult
    from aegis_cluster.storage.journal.tickets import GroupCommit
    from aegis_cluster.storage.store import ShardStore

T = TypeVar("T")

SYNC: Final = "sync"
CHECKPOINT: Final = "checkpoint"
READ: Final = "read"
COMPACT: Final = "compact"
CHECK_MS: Final = 20
"""The interval of the checks in `_run_periodic_checks`."""
STALL_MS: Final = 600
"""Clients give up a shard after a second of silence, which begins up to a ping before its pause."""
STOP_MS = 2_000
"""The longest time for the snapshots and the maintenance of an orderly stop."""
LAST_PASS_MS: Final = 10_000
"""The time limit of a stop while an overdue compaction is running, whose work would be lost."""
_PEERS: Final = Listener.PEERS
_CONTROL: Final = Listener.CONTROL
_DATA: Final = Listener.DATA

log = logging.getLogger(__name__)


def monotonic_ms() -> int:
    return system.monotonic_ns() // 1_000_000


class ShardLoop:
    """Drives one `Shard` with real sockets, a real disk and the real clock.

    supervisor: the connection to the process that started this one, if there is one.
    compact: makes one pass of compaction, in a helper thread.
    note_release: stores the release that the node has irreversibly upgraded to. Like `store_book`,
        which stores the nodes' addresses, it runs in a helper thread.
    remote_storage: opens the cluster's, if the node has that setting.
    """

    def __init__(
        self,
        *,
        context: ShardContext,
        store: ShardStore,
        sockets: Sockets,
        workers: Workers,
        rng: random.Random,
        supervisor: SupervisorChannel | None = None,
        compact: Callable[[ShardStore, CompactionJob], CompactionResult | None] = compact_here,
        note_release: Callable[[int], None],
        store_book: Callable[[AddressBook], None] = lambda _: None,
        remote_storage: Callable[[], Archive] | None = None,
    ) -> None:
        self._compact_pass = compact
        self._store = store
        self._sockets = sockets
        self._workers = workers
        self.open_peer = sockets.open_peer
        self.close_peer = sockets.close_peer
        self.send_peer = sockets.send_peer
        self.reply = sockets.reply
        self._supervisor = supervisor
        self._syncing = False
        self._pace = SyncPace()
        self._unsynced: GroupCommit | None = None
        """The newest round that is acknowledged but not yet synced (`durability = "memory"`)."""
        self._syncing_behind = False
        self._sync_behind_ms = 0
        """When the next sync of acknowledged rounds is due."""
        self._checkpointing = False
        self._next_check_ms = 0
        """When `_run_periodic_checks` runs next."""
        self._doubt_until_ms = 0
        """Until then, a connection may have ended because this process was paused."""
        self._stopping = False
        sockets.link_timeout_ms = context.timeouts.link_ms  # before the shard opens its links
        self.shard = Shard(
            context=context,
            store=store,
            transport=self,
            rng=rng,
            clock=this_machines_clock(),
            now_ms=monotonic_ms(),
            supervisor=supervisor,
            note_release=note_release,
            store_book=store_book,
            remote=None
            if remote_storage is None
            else RemoteAccess(remote_storage, workers.submit_alone),
        )
        sockets.count_in(store.disk.count)
        self._workers_fd = workers.fd
        sockets.register(self._workers_fd)
        self._supervisor_fd = -1 if supervisor is None else supervisor.fileno()
        if supervisor is not None:
            sockets.register(self._supervisor_fd)

    def stop(self) -> None:
        """End the loop after the current turn. A signal handler may call this."""
        self._stopping = True

    def run(self, until: Callable[[], bool] | None = None, *, maintains: bool = False) -> None:
        """Run until `stop` is called or `until` returns true. Raises `StorageFailed` if the disk
        can't be trusted.

        maintains: do overdue maintenance at the stop, because no run may be long enough for it.
        """
        while not self._stopping and not (until is not None and until()):
            self._turn()
        if self._stopping:
            self._prepare_stop(maintains=maintains)
            self.shard.violations.flush()
            self._store.rounds.write_behind()
        if self._stopping and self._unsynced is not None and not self._syncing_behind:
            self._store.rounds.sync(self._unsynced)

    def _prepare_stop(self, *, maintains: bool) -> None:
        """Go on serving for a limited time, while components have work for the next start."""
        shard = self.shard
        begun_ms = monotonic_ms()
        has_worked = False
        while monotonic_ms() < begun_ms + STOP_MS and shard.prepare_stop(maintains=maintains):
            has_worked = True
            self._store.checkpoints.is_urgent = maintains  # compaction and deletion wait for one
            self._write()
            self._checkpoint(monotonic_ms())
            self._turn()
        while monotonic_ms() < begun_ms + LAST_PASS_MS and (
            shard.settling.catch_up() or shard.compaction.is_catching_up
        ):
            self._turn()
        if has_worked:
            self._last_checkpoint()

    def _last_checkpoint(self) -> None:
        """Delete dropped segments, and spare the next start the journal."""
        deadline_ms = monotonic_ms() + STOP_MS // 2
        while self._checkpointing and monotonic_ms() < deadline_ms:
            self._turn()
        self._store.checkpoints.is_urgent = True
        self._checkpoint(monotonic_ms())  # the helper thread finishes it before it ends

    def _turn(self) -> None:
        shard = self.shard
        sockets = self._sockets
        pause_ms = 0 if shard.has_more_to_do else shard.next_turn_ms - monotonic_ms()
        sockets.poll(pause_ms if pause_ms > 0 else 0)
        unread = sockets.unread
        has_other_input = sockets.has_other_input
        if has_other_input and sockets.is_ready(self._workers_fd):
            self._workers.drain()
        if unread[_PEERS]:
            self._drain(_PEERS)
        if has_other_input:
            self._follow_links()
        if unread[_CONTROL] or has_other_input:
            self._drain(_CONTROL)
            for listener, origin, was_silent in sockets.disconnected_clients():
                has_stalled = self._has_stalled(monotonic_ms())
                shard.client_gone(listener, origin, was_silent or has_stalled)
        if unread[_DATA]:
            self._drain(_DATA)
        if has_other_input and self._supervisor is not None:
            self._hear_supervisor(self._supervisor)
        now_ms = monotonic_ms()
        if now_ms >= self._next_check_ms:
            self._note_stall(now_ms)
            self._next_check_ms = now_ms + CHECK_MS
            self._run_periodic_checks(now_ms)
        shard.turn(now_ms)
        self._write()
        if self._unsynced is not None:
            self._sync_behind(self._unsynced)
        if self._store.rounds.blocked:
            self._checkpoint(now_ms)

    def _note_stall(self, now_ms: int) -> None:
        if self._next_check_ms and now_ms - self._next_check_ms >= STALL_MS:
            self._doubt_until_ms = now_ms + STALL_MS

    def _has_stalled(self, now_ms: int) -> bool:
        """Whether this process has just been paused. Clients that are alive then give up their
        connections, so the end of one shows no death."""
        self._note_stall(now_ms)
        return now_ms < self._doubt_until_ms

    def _run_periodic_checks(self, now_ms: int) -> None:
        """Run the checks that are not needed in every turn."""
        self._follow_keys()
        self._sockets.check_connections(now_ms)
        for message in self._sockets.cut_off():
            self.shard.violations.say("%s", message)
        self._store.disk.trim()
        self._checkpoint(now_ms)

    def _drain(self, listener: Listener) -> None:
        """Handle the messages that wait at a listener, up to limits that leave time for the others.

        Peers have no time limit. Each peer sends one message a turn, with everything that its turn
        produced. If we read fewer than arrive, replies queue up until their requests have timed
        out, and elections never finish.
        """
        sockets = self._sockets
        size = 0
        taken = 0
        until_ms = None
        while (received := sockets.receive(listener)) is not None:
            origin, message = received
            if listener is _PEERS:
                self.shard.peer_api.handle(origin, message)
            else:
                self.shard.client_api.handle(listener, origin, message, sockets.proof)
            if not sockets.unread[listener]:
                return
            size = size + sum(map(len, message))
            taken = taken + 1
            if size >= SHARD_DRAIN_BYTES or taken >= SHARD_DRAIN_MESSAGES:
                return
            if listener is not _PEERS:
                now_ms = monotonic_ms()
                until_ms = until_ms or now_ms + SHARD_DRAIN_MS
                if now_ms >= until_ms:
                    return

    def _hear_supervisor(self, supervisor: SupervisorChannel) -> None:
        if not self._sockets.is_ready(self._supervisor_fd):
            return
        supervisor.drain()
        if not supervisor.is_open:
            self._sockets.unregister(self._supervisor_fd)
            self._supervisor = None

    def _follow_links(self) -> None:
        for key, message in self._sockets.peer_messages(SHARD_DRAIN_MESSAGES):
            self.shard.link_message(key, message)
        for key, is_up in self._sockets.link_events():
            if is_up:
                self.shard.links.connected(key)
            else:
                self._sockets.renew_peer(key)
                self.shard.links.disconnected(key)

    def _follow_keys(self) -> None:
        """Reload the client keys if they are due. A helper thread reads the files."""
        read = self._sockets.keys_to_read()
        if read is None:
            return

        def done(result: Any) -> None:
            for key in self._sockets.take_keys(result):
                self.shard.links.disconnected(key)

        self._workers.submit(READ, read, done)

    # ---- disk

    def _write(self) -> None:
        """Start a round with everything that is staged, unless one is still being synced."""
        manager = self.shard.manager
        while not self._syncing:
            begun = manager.begin_round()
            if begun is None:
                return
            number, written = begun
            if written is None:
                manager.end_round(number, None)
            elif manager.in_memory and manager.end_in_memory(number, written):
                self.shard.links.flush()  # writers wait for these acknowledgements
                self._unsynced = written
            elif self._pace.is_quick and not self._syncing_behind:  # one sync at a time
                self._unsynced = None  # this sync covers it
                self._synced(number, written, self._timed_sync(written))
                if not manager.has_due:
                    return
            else:
                self._sync(number, written)
                return
            self.shard.turn(monotonic_ms())  # the finished round may have released more to write

    def _sync(self, number: int, written: GroupCommit) -> None:
        self._syncing = True
        self._unsynced = None  # this sync covers it

        def done(took_ms: float) -> None:
            self._syncing = False
            self._synced(number, written, took_ms)

        self._workers.submit(SYNC, lambda: self._timed_sync(written), done)

    def _timed_sync(self, written: GroupCommit) -> float:
        """Sync a round, in whichever thread calls this. Returns the time taken in milliseconds."""
        begun = time.perf_counter()
        self._store.rounds.sync(written)
        return (time.perf_counter() - begun) * 1_000

    def _synced(self, number: int, written: GroupCommit, took_ms: float) -> None:
        self.shard.manager.end_round(number, written)
        if self.shard.links.has_queued:
            self.shard.links.flush()  # writers wait for these acknowledgements
        self._pace.note(took_ms)
        self._store.rounds.syncs_at_once = self._pace.is_quick and not self.shard.manager.in_memory
        self.shard.disks.note_sync(round(took_ms))

    def _sync_behind(self, unsynced: GroupCommit) -> None:
        """Sync acknowledged rounds in a helper thread from time to time."""
        store = self._store
        if self._syncing_behind:
            return
        if monotonic_ms() < self._sync_behind_ms and len(store.rounds.open) < ROUNDS_BEHIND_MAX:
            return
        self._unsynced = None
        self._syncing_behind = True

        def done(_: object) -> None:
            store.rounds.end(unsynced)
            self._syncing_behind = False
            self._sync_behind_ms = monotonic_ms() + SYNC_BEHIND_MS

        self._workers.submit(SYNC, lambda: store.rounds.sync(unsynced), done)

    def _checkpoint(self, now_ms: int) -> None:
        if self._checkpointing or not self._store.checkpoints.is_due(now_ms):
            return
        self._checkpointing = True
        store = self._store
        begun = self._store.checkpoints.begin()

        def done(_: object) -> None:
            store.checkpoints.end(begun)
            self._checkpointing = False

        self._workers.submit(CHECKPOINT, lambda: store.checkpoints.sync(begun), done)

    # ---- Transport

    def unsent(self, listener: Listener, origin: bytes) -> int:
        return self._sockets.unsent_answers.of((listener, origin))

    def unsent_to(self, key: PeerKey) -> int:
        return self._sockets.unsent_to_peers.of(key)

    @property
    def unsent_total(self) -> int:
        return self._sockets.unsent_answers.total

    def run_in_thread(self, job: Callable[[], T], done: Callable[[T], None]) -> None:
        self._workers.submit(READ, job, done)

    def compact_later(
        self, job: CompactionJob, done: Callable[[CompactionResult | None], None]
    ) -> None:
        self._workers.submit(COMPACT, lambda: self._compact_pass(self._store, job), done)
