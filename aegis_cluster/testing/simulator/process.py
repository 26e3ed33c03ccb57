"""One shard of a simulated node.

The idea: it is a real `broker.Shard` over a real `ShardStore`, driven in the order of
`broker.loop`: finished disk work, peers, links, clients, step, write. The work of helper threads
takes virtual time here: a sync happens at one event, its result arrives at a later one, and
anything may happen between them, even a crash.

The rule it protects: nothing of an ended process continues. Every event has the number (`boot`) of
the start that it belongs to."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from aegis_cluster.broker.maintenance.compaction import compact_here
from aegis_cluster.broker.network.transport import Listener
from aegis_cluster.broker.shard import Shard
from aegis_cluster.broker.tiering.store import RemoteAccess
from aegis_cluster.storage.files.manifest import PARTITIONS_DIR, entry_from_directory
from aegis_cluster.storage.log.segment import parse_segment_name
from aegis_cluster.storage.store import ShardStore
from aegis_cluster.testing.simulator.machine import process_at
from aegis_cluster.testing.simulator.network import Port
from aegis_cluster.testing.simulator.scheduler import MS

if TYPE_CHECKING:
    from aegis_cluster.broker.network.transport import PeerKey
    from aegis_cluster.storage.compaction.job import CompactionJob, CompactionResult
    from aegis_cluster.storage.journal.tickets import GroupCommit, JournalCheckpoint
    from aegis_cluster.testing.simulator.machine import Machine
    from aegis_cluster.testing.simulator.network import SimulatedConnection
    from aegis_cluster.wire.protocol import WireBuffer

T = TypeVar("T")

INBOX_MESSAGES_MAX: Final = 1_000
"""The number of requests that wait at a paused process, like ZeroMQ's high-water mark."""
READ_US: Final = 200
"""The time of a read in the helper thread; most reads come from the page cache."""
STEP_US: Final = 20
"""Time from a message's arrival to the turn that handles it."""
TURN_US: Final = 10 * MS
"""The least time between two stalls."""
HUNG_US: Final = 10 * MS
"""The interval at which a hung sync looks whether it may return."""


class _PeerSink:
    """The connection to one other shard; its events wait for the next turn of the process."""

    def __init__(self, process: SimulatedProcess, key: PeerKey, boot: int) -> None:
        self._process = process
        self._key = key
        self._boot = boot

    def connected(self) -> None:
        self._process.input(self._boot, self._process.link_changed, self._key, True)

    def lost(self) -> None:
        self._process.input(self._boot, self._process.link_changed, self._key, False)

    def received(self, message: Sequence[WireBuffer]) -> None:
        self._process.input(self._boot, self._process.link_message, self._key, message)


class SimulatedProcess:
    """A shard with its store. It is the `Transport` of the shard, and a `Host` of the network."""

    def __init__(
        self,
        node: Machine,
        number: int,
        on_turn: Callable[[Machine, SimulatedProcess], None] | None = None,
    ) -> None:
        self.node = node
        self.number = number
        self.port = Port(node.number, number)
        self.up = False
        self.paused_alone = False
        """Whether it stands still while the other processes of its node continue."""
        self.boot = 0
        """The number of its start; all starts on one machine have different numbers."""
        self.shard: Shard | None = None
        self._scheduler = node.scheduler
        self._network = node.network
        self._rng = node.rng
        self._on_turn = on_turn
        self._inbox: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        self._turn_planned = False
        self._links: dict[PeerKey, SimulatedConnection] = {}
        self._store: ShardStore | None = None
        self._syncing = False
        self._is_stuck = False
        """Whether the loop itself waits for a sync."""
        self._stalled_until_us = 0
        self._checkpointing = False
        self._reads_until_us = 0
        self._reads: deque[tuple[Callable[[], Any], Callable[[Any], None]]] = deque()
        """The read that the helper thread is doing, and those that wait for it."""
        self._network.add(self.port, self)

    # ---- start and end

    @property
    def paused(self) -> bool:
        return self.paused_alone or self.node.paused

    @property
    def accepts(self) -> bool:
        return self.up and not self.paused

    def start(self, boot: int) -> None:
        """Recover the files and start to serve."""
        self.up = True
        self.paused_alone = False
        self.boot = boot
        self._inbox = []
        self._links = {}
        self._reads = deque()
        self._syncing = self._checkpointing = self._turn_planned = self._is_stuck = False
        self.node.run_catching_crash(self.number, self._open_shard)
        self._plan_tick()

    def _open_shard(self) -> None:
        node = self.node
        store = node.remote_storage
        self._store = ShardStore(
            node.disk, node.directory, self.number, clock_ms=lambda: node.now_ms, limits=node.limits
        )
        self.shard = Shard(
            context=node.context(self.number, self.boot),
            store=self._store,
            transport=self,
            rng=self._rng,
            clock=node.clock(),
            now_ms=node.now_ms,
            supervisor=node.supervisor,
            note_release=node.note_release,
            store_book=node.store_book,
            remote=None if store is None else RemoteAccess(lambda: store, self._run_remote),
        )

    def end(self, *, silent: bool) -> None:
        """End the process.

        silent: others notice after a second, not at once.
        """
        if self.up:
            self.up = False
            self.shard = None
            self._store = None
            self._network.process_ended(self.port, silent=silent, notice_us=1_000 * MS)

    def step_aside(self) -> None:
        """Transfer every leadership to other nodes, as a graceful stop does."""
        self.input(self.boot, self._step_aside)

    def _step_aside(self) -> None:
        for partition in self._running.manager.partitions.values():
            if partition.leads and len(partition.replica.membership.voters) > 1:
                partition.step_aside()

    def wake(self) -> None:
        """End a pause, and handle what has waited during it."""
        self.paused_alone = False
        if self.up:
            self._plan_turn()

    # ---- turns, in the order of broker.loop

    def input(self, boot: int, call: Callable[..., None], *arguments: Any) -> None:
        """Add a call to the next turn, unless the process was restarted since start number
        `boot`."""
        if boot != self.boot or not self.up:
            return
        self._inbox.append((call, arguments))
        self._plan_turn()

    def _plan_turn(self) -> None:
        if not self._turn_planned and not self.paused:
            self._turn_planned = True
            self._scheduler.after(STEP_US, self._turn, self.boot)

    def _plan_tick(self) -> None:
        if self.shard is not None:
            hurries = self.shard.has_more_to_do and not self.paused
            due_ms = self.node.now_ms if hurries else self.shard.next_turn_ms
            wait_ms = max(0, due_ms - self.node.now_ms) + 1
            self._scheduler.after(
                int(wait_ms * MS / (1 + self.node.traits.drift)), self._tick, self.boot
            )

    def _tick(self, boot: int) -> None:
        if boot != self.boot or not self.up:
            return
        self._plan_turn()
        self._plan_tick()

    def _turn(self, boot: int) -> None:
        if boot != self.boot or not self.up:
            return
        self._turn_planned = False
        if self.paused:
            return
        self.node.run_catching_crash(self.number, self._handle_inbox)
        if self.up and self._on_turn is not None:
            self._on_turn(self.node, self)

    def stall(self, time_us: int) -> None:
        """Give the loop no turn for this time, unless its last stall has only just ended."""
        now_us = self._scheduler.now_us
        if now_us >= self._stalled_until_us + TURN_US:
            self._stalled_until_us = now_us + time_us

    def _handle_inbox(self) -> None:
        if self._is_stuck or self._scheduler.now_us < self._stalled_until_us:
            return
        inbox = self._inbox
        self._inbox = []
        for call, arguments in inbox:
            call(*arguments)
        now_ms = self.node.now_ms
        self._running.turn(now_ms)
        self._write(now_ms)
        self._checkpoint(now_ms)

    @property
    def _running(self) -> Shard:
        assert self.shard is not None, "only a running process has turns"
        return self.shard

    def requested(self, listener: Listener, origin: bytes, message: Sequence[WireBuffer]) -> None:
        if len(self._inbox) < INBOX_MESSAGES_MAX or self._is_stuck:  # libzmq's thread reads on
            self.input(self.boot, self._request, listener, origin, message)

    def _request(self, listener: Listener, origin: bytes, message: Sequence[WireBuffer]) -> None:
        if listener is Listener.PEERS:
            self._running.peer_api.handle(origin, message)
        else:
            self._running.client_api.handle(listener, origin, message)

    def link_message(self, key: PeerKey, message: Sequence[WireBuffer]) -> None:
        self._running.link_message(key, message)

    def link_changed(self, key: PeerKey, is_up: bool) -> None:
        if is_up:
            self._running.links.connected(key)
            return
        if (lost := self._links.get(key)) is not None:
            self.close_peer(key)
            self._dial(key, lost.host, lost.target)
        self._running.links.disconnected(key)

    # ---- disk work that takes time

    def _write(self, now_ms: int) -> None:
        if self._syncing:
            return
        begun = self._running.manager.begin_round()
        if begun is None:
            return
        number, written = begun
        if written is None:
            self._running.manager.end_round(number, None)
            self._running.turn(now_ms)
            return
        self._syncing = True
        self._scheduler.after(
            self._sync_time(), self._in_thread, self.boot, self._sync, number, written
        )

    def _sync(self, number: int, written: GroupCommit) -> None:
        self._is_stuck = self.node.syncs_hang and self.node.syncs_in_loop
        if self._hangs(self._sync, number, written):
            return
        self._opened.rounds.sync(written)
        self._later(self._synced, number, written)

    def _hangs(self, sync: Callable[..., None], *arguments: Any) -> bool:
        """Return whether the disk hangs now, and try the sync again later if it does."""
        if self.node.syncs_hang:
            self._scheduler.after(HUNG_US, self._in_thread, self.boot, sync, *arguments)
        return self.node.syncs_hang

    def _synced(self, number: int, written: GroupCommit) -> None:
        self._syncing = False
        self._running.manager.end_round(number, written)

    @property
    def _opened(self) -> ShardStore:
        assert self._store is not None, "only a running process has a store"
        return self._store

    def _checkpoint(self, now_ms: int) -> None:
        if self._checkpointing or not self._opened.checkpoints.is_due(now_ms):
            return
        self._checkpointing = True
        begun = self._opened.checkpoints.begin()
        stored: dict[str, bytes] | None = None
        if self.node.keeps_settled:
            stored = self.node.disk.stored(".log")
            stored = {path: data for path, data in stored.items() if self._is_settled(path)}
        self._scheduler.after(
            self._sync_time(), self._in_thread, self.boot, self._sync_checkpoint, begun, stored
        )

    def _sync_checkpoint(self, begun: JournalCheckpoint, stored: dict[str, bytes] | None) -> None:
        if self._hangs(self._sync_checkpoint, begun, stored):
            return
        self._opened.checkpoints.sync(begun)
        self._later(self._checkpointed, begun, stored)

    def _checkpointed(self, begun: JournalCheckpoint, stored: dict[str, bytes] | None) -> None:
        self._opened.checkpoints.end(begun)
        self._checkpointing = False
        if stored is not None:
            self.node.checkpointed(self.number, stored)

    def _is_settled(self, path: str) -> bool:
        """Whether this checkpoint covers a whole segment of this shard.

        If a round of writes is still unsynced, or the segment is new, damage there would look like
        a torn tail.
        """
        directory, _, name = path.partition(f"/{PARTITIONS_DIR}/")[2].partition("/")
        entry = entry_from_directory(directory)
        base = parse_segment_name(name)
        partition = self._running.manager.partitions.get(entry.log_id) if entry else None
        if partition is None or base is None:
            return False
        return base <= partition.log.durable_index == partition.log.last_index

    def _sync_time(self) -> int:
        traits = self.node.traits
        time_us = traits.sync_us + int(self._rng.random() * traits.sync_us)
        if traits.sync_slow and self._rng.random() < traits.sync_slow:
            time_us += self._rng.randrange(traits.sync_slow_us)
        return time_us

    def _in_thread(self, boot: int, work: Callable[..., None], *arguments: Any) -> None:
        """Run the work of a helper thread at one moment; it waits while the process is paused."""
        if boot != self.boot or not self.up:
            return
        if self.paused:
            self._scheduler.after(10 * MS, self._in_thread, boot, work, *arguments)
            return
        self.node.run_catching_crash(
            self.number, self.node.run_job, self, partial(work, *arguments)
        )

    @property
    def holds_lock(self) -> bool:
        """Whether a helper thread holds a lock that the loop may need."""
        return self._store is not None and self._store.handles.lock.locked()

    def _later(self, call: Callable[..., None], *arguments: Any) -> None:
        """Pass the result of a helper thread to the loop a little later. It is never dropped."""
        delay_us = int(self._rng.random() * 2 * self.node.traits.sync_us)
        self._scheduler.after(delay_us, self._finished, self.boot, call, arguments)

    def _finished(self, boot: int, call: Callable[..., None], arguments: tuple[Any, ...]) -> None:
        if boot == self.boot and self.up:
            self._inbox.insert(0, (call, arguments))
            self._plan_turn()

    # ---- Transport

    def open_peer(self, key: PeerKey, endpoint: str) -> None:
        host, target = process_at(endpoint)
        self._dial(key, host, target)

    def _dial(self, key: PeerKey, host: str, target: Port) -> None:
        sink = _PeerSink(self, key, self.boot)
        self._links[key] = self._network.dial(self.port, target, Listener.PEERS, sink, host=host)

    def close_peer(self, key: PeerKey) -> None:
        connection = self._links.pop(key, None)
        if connection is not None:
            connection.close()

    def send_peer(self, key: PeerKey, message: Sequence[WireBuffer]) -> bool:
        connection = self._links.get(key)
        return connection is not None and connection.send(message)

    def reply(self, listener: Listener, origin: bytes, message: Sequence[WireBuffer]) -> bool:
        return self._network.reply(origin, self.boot, message)

    def unsent(self, listener: Listener, origin: bytes) -> int:
        return 0

    def unsent_to(self, key: PeerKey) -> int:
        return 0

    @property
    def unsent_total(self) -> int:
        return 0

    def run_in_thread(self, job: Callable[[], T], done: Callable[[T], None]) -> None:
        """Read in the helper thread, which handles one read after the other."""
        now_us = self._scheduler.now_us
        self._reads_until_us = max(now_us, self._reads_until_us) + READ_US
        delay_us = self._reads_until_us - now_us
        self._scheduler.after(delay_us, self._in_thread, self.boot, self._read, job, done)

    def compact_later(
        self, job: CompactionJob, done: Callable[[CompactionResult | None], None]
    ) -> None:
        store = self._running.store
        self.run_in_thread(lambda: compact_here(store, job), done)

    def _run_remote(self, job: Callable[[], T], done: Callable[[T], None]) -> None:
        """Run a job beside all others. Its requests take effect at one moment within its time."""
        store = self.node.remote_storage
        assert store is not None
        boot = self.boot

        def run() -> None:
            self._scheduler.after(store.delay_us(), self.input, boot, done, job())

        self._scheduler.after(store.delay_us(), self._in_thread, boot, run)

    def _read(self, job: Callable[[], T], done: Callable[[T], None]) -> None:
        self._reads.append((job, done))
        if len(self._reads) > 1:
            return  # an interrupted read continues with this one when it is done
        while self._reads:
            job, done = self._reads[0]
            self.input(self.boot, done, job())
            self._reads.popleft()
