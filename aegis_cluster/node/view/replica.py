"""A PySyncObj replica that stores nothing on disk.

PySyncObj implements Raft for nodes that keep their state. Ours lose it when they restart, so
three things differ.

A restarted node is *blank*: it does not vote or stand for election until it has the current
leader's log, or until it is certain that there is no leader. Then it starts in a term taken from
the time of day, which is higher than every term that it has forgotten, and waits once more. A node
that was not restarted adopts that term, stands for election first and wins with its longer log.

PySyncObj neither undoes nor reapplies entries that were applied here and then replaced by others.
So this class notices them (`has_diverged`), and the owner discards the replica.

The voters are those in the table (`voters`). PySyncObj's own changes of members would be lost
with its log, and could not make a voter of a node that reads.

A process that was paused reads all waiting messages before it stands for election.

All of this uses private names, so only versions that were tried are accepted.
"""

from __future__ import annotations

import contextlib
import os
import random
import time
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgpack
from pysyncobj import SyncObj, SyncObjConf, SyncObjConsumer, replicated, syncobj
from pysyncobj.config import FAIL_REASON
from pysyncobj.node import Node
from pysyncobj.version import VERSION

from aegis_cluster import limits
from aegis_cluster.errors import (
    AegisError,
    MessageTooLarge,
    Misuse,
    NotReady,
    OutcomeUnknown,
    invariant,
)
from aegis_cluster.node.view import frames, no_pickle
from aegis_cluster.node.view.table import ViewTable
from aegis_cluster.node.view.transport import Setup, ZmqTransport
from aegis_cluster.node.view.voters import next_voters

if TYPE_CHECKING:
    import zmq

    from aegis_cluster.node.view.frames import Frame
    from aegis_cluster.node.view.leases import LeaseResult

    Answer = Callable[[LeaseResult | AegisError], None]

no_pickle.install()  # before any object of PySyncObj is created

LIBRARY_VERSIONS: Final = ("0.3.16", "0.3.17")
"""The supported versions of PySyncObj, as in pyproject.toml."""
APPEND_S: Final = 0.19
FOLLOWER_WAIT_S: Final = 0.22
"""A follower is woken by an append before this time is over."""
ELECTION_S_MIN: Final = 0.6
ELECTION_S_MAX: Final = 1.2
LEADER_ALONE_S: Final = 1.2
"""A leader steps down if no majority has answered for this long."""
_CONNECTION_S: Final = 3.5
"""PySyncObj only checks this value. The transport monitors the links."""
_COMMANDS_QUEUED_MAX: Final = 1_024
_FOLLOWER: Final = 0
_IN_STEP: Final = 64
"""A node that lacks more entries than this is not made a voter yet."""

# PySyncObj checks these with `assert`, which `python -O` removes.
invariant(ELECTION_S_MIN > 3 * APPEND_S, "a follower waits for more than three appends")
invariant(APPEND_S < LEADER_ALONE_S <= ELECTION_S_MAX <= _CONNECTION_S, "a leader alone steps down")


def library_settings() -> SyncObjConf:
    """Return settings for PySyncObj: in memory, without threads or batches."""
    return SyncObjConf(
        autoTick=False,
        appendEntriesUseBatch=False,
        appendEntriesPeriod=APPEND_S,
        raftMinTimeout=ELECTION_S_MIN,
        raftMaxTimeout=ELECTION_S_MAX,
        leaderFallbackTimeout=LEADER_ALONE_S,
        connectionTimeout=_CONNECTION_S,
        commandsQueueSize=_COMMANDS_QUEUED_MAX,
        commandsWaitLeader=False,
        dynamicMembershipChange=False,
        fullDumpFile=None,
        journalFile=None,
        useFork=False,
    )


class ReplicatedTable(SyncObjConsumer):  # type: ignore[misc]  # PySyncObj ships no types
    """The table for PySyncObj, with one replicated method and snapshots."""

    def __init__(self) -> None:
        super().__init__()
        self.table = ViewTable()
        self.unreadable = False
        """Whether a snapshot could not be read, which PySyncObj does not notice."""

    @replicated  # type: ignore[untyped-decorator]
    def op(self, blob: bytes) -> LeaseResult:
        """Apply one command. This never raises."""
        return self.table.apply(blob)

    def _serialize(self) -> Any:
        return self.table.to_fields()

    def _deserialize(self, data: Any) -> None:
        try:
            self.table.restore(data)
        except Exception:
            self.unreadable = True
            raise


class ViewReplica(SyncObj):  # type: ignore[misc]  # PySyncObj ships no types
    """The replica of one node between two restarts. Only one thread may use it."""

    def __init__(self, setup: Setup, context: zmq.Context[zmq.Socket[bytes]]) -> None:
        """Start the replica. Raises `ConfigError` if our address is taken."""
        if VERSION not in LIBRARY_VERSIONS:
            needed = " or ".join(LIBRARY_VERSIONS)
            raise Misuse(f"the cluster view needs pysyncobj {needed}, not {VERSION}")
        # Attributes that are set after `super().__init__` would be part of snapshots.
        self._setup = setup
        self.replicated = ReplicatedTable()
        self.blank = True
        self.cut_back = False
        """Whether entries that were applied here have been replaced by others."""
        self.failures = 0
        """The number of turns in a row in which PySyncObj raised an exception."""
        self.failure = ""
        self._cut: dict[int, tuple[bytes, int]] = {}
        self._snapshot_bytes = 0
        self._leaderless_since: float | None = None
        self._stepped_at = _library_s()
        self.voters = tuple(sorted(setup.voters))
        """The voters with which this replica counts."""
        self._written: tuple[int, ...] = ()
        self._changed_at = 0
        """The index of the last change of voters that this replica has proposed as leader."""
        super().__init__(
            Node(str(setup.me)) if setup.me in setup.voters else None,
            [Node(str(node)) for node in setup.voters if node != setup.me],
            library_settings(),
            consumers=[self.replicated],
            nodeClass=Node,
            transportClass=partial(ZmqTransport, setup=setup, context=context),
        )

    # ---- state

    @property
    def table(self) -> ViewTable:
        """The table after the last command that was applied here."""
        return self.replicated.table

    @property
    def transport(self) -> ZmqTransport:
        transport: ZmqTransport = self._SyncObj__transport
        return transport

    @property
    def leads(self) -> bool:
        return bool(self._isLeader())

    @property
    def leader(self) -> int:
        """The leader's node id; 0 if it is unknown or the link to it is lost."""
        leader = self._getLeader()
        if leader is None or not (leader == self.selfNode or self.isNodeConnected(leader)):
            return 0
        return int(leader.id)

    @property
    def has_diverged(self) -> bool:
        """Whether this copy may differ from the others permanently."""
        return self.cut_back or self.table.diverged or self.replicated.unreadable

    # ---- running it

    @property
    def wait_s(self) -> float:
        """The longest time until the next step."""
        if not self.leads:
            return FOLLOWER_WAIT_S
        left_s: float = self._SyncObj__newAppendEntriesTime - _library_s()
        return min(max(left_s, 0.005), APPEND_S)

    def step(self) -> None:
        """Read messages, maintain the links and run PySyncObj.

        The order matters: after a pause, a node must read messages before its own timeouts count.
        """
        now = _library_s()
        if now - self._stepped_at > ELECTION_S_MIN / 2:
            self._stand_after(now + random.uniform(ELECTION_S_MIN, ELECTION_S_MAX))
        self._stepped_at = now
        self.transport.receive()
        self.transport.keep_links()
        if self.blank:
            self._leave_blank(now)
        try:
            if not self.leads:  # a candidate must know all voters that were committed
                self._SyncObj__applyLogEntries()
            self._follow_table()
            self.doTick(0.0)
            self._follow_table()
        except Exception as error:  # noqa: BLE001 - of PySyncObj, counted in `failures`
            self.pysyncobj_raised(error)
        self._compare_cut()

    def propose(self, command: Sequence[Any], answer: Answer) -> None:
        """Send a command to all replicas. The answer may never come, so the caller needs a timeout.

        Raises `MessageTooLarge`, because PySyncObj splits larger commands and handles the parts
        wrongly.
        """
        blob = msgpack.packb(command)
        if len(blob) > limits.VIEW_OP_BYTES_MAX:
            raise MessageTooLarge(
                f"a command of {len(blob)} bytes for the cluster view; at most"
                f" {limits.VIEW_OP_BYTES_MAX}",
            )

        self.replicated.op(blob, callback=lambda *result: answer(_answer(*result)))

    def end(self) -> None:
        """Close the sockets, and descriptors that PySyncObj does not close."""
        self.destroy()
        notifier = self._SyncObj__pipeNotifier
        for descriptor in (notifier._PipeNotifier__pipeR, notifier._PipeNotifier__pipeW):  # noqa: SLF001
            with contextlib.suppress(OSError):
                os.close(descriptor)

    # ---- voters

    def _follow_table(self) -> None:
        """Use the table's voters, but not those of long ago while a leader sends its log."""
        is_behind = self.raftLastApplied < (self._SyncObj__leaderCommitIndex or 0)
        if self.table.voters != self._written and not (is_behind and self.leader):
            self._written = self.table.voters
            self.count_with(self._written or self.voters)

    def count_with(self, voters: Collection[int]) -> None:
        """Use these voters from now on. The log stays."""
        me = self._setup.me
        before = self.otherNodes
        others = {Node(str(node)) for node in voters if node != me}
        self.voters = tuple(sorted(voters))
        self._SyncObj__otherNodes = others
        self._SyncObj__selfNode = Node(str(me)) if me in voters else None
        if me not in voters and self._SyncObj__raftState != _FOLLOWER:
            if self.leads:
                self._SyncObj__sendAppendEntries()  # so that the others learn of the commit
            self._SyncObj__setState(_FOLLOWER)
            self._SyncObj__raftLeader = None
        for node in before - others:
            self.transport.dropNode(node)
        for node in others - before:
            self.transport.addNode(node)
            self._SyncObj__raftNextIndex[node] = self._SyncObj__getCurrentLogIndex() + 1
            self._SyncObj__raftMatchIndex[node] = 0
            self._SyncObj__lastResponseTime[node] = _library_s()

    def pass_unknown_terms(self) -> None:
        """Take a term from the time of day, as a blank replica does. The lost voters may have had
        later epochs than this one knows, and no lease token of theirs may be given again."""
        if not self.blank and int(time.time()) > self.raftCurrentTerm:
            self._SyncObj__setCurrentTerm(int(time.time()), None)
            self._SyncObj__setState(_FOLLOWER)

    def change_voters(self, wanted: Collection[int]) -> None:
        """As leader, take the next step towards these voters, unless one is under way."""
        # The table's `epoch` is the last term whose leader has committed its first command.
        is_settled = self.table.epoch == self.raftCurrentTerm  # so earlier leaders' steps count
        if not (self.leads and is_settled):
            self._changed_at = 0
            return
        if self.raftLastApplied < self._changed_at or self.table.voters == self.voters == wanted:
            return
        in_step = [self._setup.me] + [
            int(node.id)
            for node in (*self.otherNodes, *self.readonlyNodes)
            if self.isNodeConnected(node)
            and self._SyncObj__raftMatchIndex.get(node, 0)
            >= max(self._changed_at, self.raftCommitIndex - _IN_STEP)
        ]
        voters: tuple[int, ...] | None = self.voters
        if self.table.voters == self.voters:
            voters = next_voters(self.voters, wanted, in_step=in_step)
        if voters is not None:
            self.propose(("voters", voters), lambda _: None)
            self._checkCommandsToApply()
            self._changed_at = self._SyncObj__getCurrentLogIndex()

    # ---- elections after a restart

    def _stand_after(self, at: float) -> None:
        self._SyncObj__raftElectionDeadline = at

    def _leave_blank(self, now: float) -> None:
        """Take part in elections once a forgotten vote can do no harm."""
        self._stand_after(now + ELECTION_S_MAX)
        term = self.raftCurrentTerm
        if self.leader:
            self._leaderless_since = None
            self.blank = not (self.isReady() and self._SyncObj__getCurrentLogTerm() == term)
        elif not self.hasQuorum or self.selfNode is None:
            self._leaderless_since = None
        elif self._leaderless_since is None:
            self._leaderless_since = now
        elif now - self._leaderless_since >= ELECTION_S_MAX:
            self._SyncObj__setCurrentTerm(max(term, int(time.time())), None)
            # Nodes that did not restart adopt the term in the meantime, and stand for election
            # first.
            self._stand_after(now + random.uniform(1, 2) * ELECTION_S_MAX)
            self.blank = False

    def adopt_term(self, term: int) -> None:
        """Adopt the term of another voter if there is no leader."""
        if self.blank or self.selfNode is None or self._getLeader() is not None or self.leads:
            return
        if term > self.raftCurrentTerm:
            self._SyncObj__setCurrentTerm(term, None)
            self._SyncObj__setState(_FOLLOWER)

    def forget(self, node: Node) -> None:
        """Reset what is known about a node that has restarted, because it has lost its state."""
        matches = self._SyncObj__raftMatchIndex
        if node in matches:
            matches[node] = 0

    # ---- checks on messages

    def accepts(self, frame: Frame, *, from_voter: bool) -> bool:
        """Whether PySyncObj may get the message of a frame."""
        message = frame.message
        if message is None or not frames.admits(
            message,
            term=frame.term,
            our_term=self.raftCurrentTerm,
            from_voter=from_voter,
            blank=self.blank,
        ):
            return False
        return self._has_capacity(message.get("serialized"))

    def _has_capacity(self, chunk: tuple[bytes, bool, bool] | None) -> bool:
        """Limit the total size of a snapshot, which PySyncObj collects in memory."""
        if chunk is not None:
            data, is_first, _is_last = chunk
            self._snapshot_bytes = len(data) + (0 if is_first else self._snapshot_bytes)
        return self._snapshot_bytes <= limits.VIEW_SNAPSHOT_BYTES_MAX

    def pysyncobj_raised(self, error: Exception) -> None:
        """Count an exception of PySyncObj. After several, the owner discards this object."""
        self.failures += 1
        self.failure = f"{type(error).__name__}: {error}"

    # ---- divergence

    def _SyncObj__deleteEntriesFrom(self, first: int) -> None:
        """Remember entries that are removed after they were applied."""
        for command, index, term in self._SyncObj__getEntries(first):
            if index <= self.raftLastApplied:
                self._cut[index] = (command, term)
        super()._SyncObj__deleteEntriesFrom(first)

    def _compare_cut(self) -> None:
        """Compare removed entries with their successors. This copy diverged if they differ."""
        for index, cut in list(self._cut.items()):
            if index < self._SyncObj__raftLog[0][1]:
                del self._cut[index]  # a snapshot has replaced the table
                continue
            for command, _, term in self._SyncObj__getEntries(index, 1):
                del self._cut[index]
                self.cut_back = self.cut_back or (command, term) != cut


def _library_s() -> float:
    """Return the seconds on the clock that PySyncObj uses for deadlines.

    NTP does not adjust it, so it may differ from `time.monotonic` by seconds a day.
    """
    seconds: float = syncobj.monotonicTime()
    return seconds


def _answer(result: LeaseResult | None, reason: int) -> LeaseResult | AegisError:
    if reason == FAIL_REASON.SUCCESS and result is not None:
        return result
    if reason in (FAIL_REASON.MISSING_LEADER, FAIL_REASON.QUEUE_FULL, FAIL_REASON.REQUEST_DENIED):
        return NotReady("the cluster view has no leader just now")
    return OutcomeUnknown("the cluster view has changed leaders meanwhile")
