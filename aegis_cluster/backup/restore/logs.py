"""Writes all logs of a backup into the directories of new nodes, one log at a time.

Users' logs keep their frames. The cluster's own logs (table topics) keep only a snapshot of their
state, so a replica that joins later copies that state, and never applies a command about the old
cluster.

A `Replay` computes the state of one saved log, and `OpenWorkResolver` ends its open transactions.
An event store keeps its table of streams in sorted files (runs), which every replica gets.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

from aegis_cluster.backup.restore.endings import OpenWorkResolver
from aegis_cluster.backup.restore.metadata import table_for
from aegis_cluster.backup.restore.remote import NewRemoteStorage, RemoteRestore
from aegis_cluster.backup.restore.replay import Replay
from aegis_cluster.backup.restore.replicas import NewReplica
from aegis_cluster.broker.events.table import EventStateMachine
from aegis_cluster.broker.metadata.state_machine import MetadataStateMachine
from aegis_cluster.cluster.internal_logs import replica_nodes
from aegis_cluster.errors import CorruptLog
from aegis_cluster.ids import METADATA_LOG, TRANSACTIONS_TOPIC, is_internal_topic, is_table_topic
from aegis_cluster.raft.voters import Membership
from aegis_cluster.storage.files.manifest import ManifestEntry
from aegis_cluster.wire.descriptions import TopicSettings

if TYPE_CHECKING:
    from aegis_cluster.backup.manifest import FrameRun, SavedLog
    from aegis_cluster.backup.reader import Backup
    from aegis_cluster.backup.restore.replicas import NewNode
    from aegis_cluster.cluster.metadata_table import MetadataTable
    from aegis_cluster.ids import LogId, Member

    Progress = Callable[[int, int], None]
    """A callback that gets how many bytes of the backup are done, and of how many."""


class RestoreSummary(NamedTuple):
    """The result of a restore.

    aborted: the number of open transactions.
    resized: the topics that have another number of replicas now, with the old and the new one.
    """

    topics: int
    partitions: int
    aborted: int
    resized: dict[str, tuple[int, int]]


class SavedCluster:
    """A backup with its metadata. Everything here raises `BackupDamaged`."""

    def __init__(self, backup: Backup) -> None:
        self.backup = backup
        self._logs = {log.log_id: log for log in backup.manifest.logs}
        self.table = self.replay(METADATA_LOG).run().state.of(MetadataStateMachine).table

    def log(self, log_id: LogId) -> SavedLog:
        with self.backup.checking():
            if log_id not in self._logs:
                raise CorruptLog(f"log {log_id} is missing")
        return self._logs[log_id]

    def replay(self, log_id: LogId) -> Replay:
        return Replay(self.backup, self.log(log_id))


class NewCluster:
    """The logs of a backup, placed on new nodes.

    replicas: for all topics of users; None: as near to what they had as the nodes allow.
    grows_to: the number of nodes once the others have joined.
    remote: gets the records of tiered topics that were not local; None: the nodes do.
    """

    def __init__(
        self,
        saved: SavedCluster,
        nodes: Sequence[NewNode],
        replicas: int | None = None,
        grows_to: int = 0,
        remote: NewRemoteStorage | None = None,
    ) -> None:
        self._remote = remote
        self._saved = saved
        self._nodes = {node.info.member: node for node in nodes}
        self._table = table_for(saved.table, [node.info for node in nodes], replicas, grows_to)
        self._endings = OpenWorkResolver(saved.table.next_producer_id)
        topics = sorted(self._table.topics.values(), key=lambda t: t.name != TRANSACTIONS_TOPIC)
        self._logs = [(topic, placed) for topic in topics for placed in topic.partitions]

    @property
    def size(self) -> int:
        """About the bytes that all replicas take."""
        size = 0
        for topic, (_, log_id, members) in self._logs:
            remote = self._remote_runs(self._saved.replay(log_id), topic.settings)
            size += (self._saved.log(log_id).size - sum(run.size for run in remote)) * len(members)
        return size

    def _remote_runs(self, log: Replay, settings: TopicSettings) -> list[FrameRun]:
        return log.remote_runs() if self._remote is not None and settings.was_tiered else []

    @property
    def saved_logs(self) -> list[SavedLog]:
        """The logs in the order in which `write` reads them."""
        return [self._saved.log(placed.log_id) for _, placed in self._logs]

    def write(self, progress: Progress = lambda _done, _total: None) -> RestoreSummary:
        """Fill the nodes' directories, but for their identities. All is synced when this returns.
        Raises `BackupDamaged`, `OSError`."""
        saved = self._saved
        done = 0
        total = self._saved.backup.manifest.size
        for node in self._nodes.values():
            node.begin()
        for topic, (_, log_id, members) in self._logs:
            log = saved.replay(log_id)
            if is_table_topic(topic.name):
                log.run().begin_term(Membership.of(members))
                self._endings.end(log)
                self._write_state(log, members)
            else:
                for size in self._write_frames(log, members, topic.settings):
                    progress(done + size, total)
            done += saved.log(log_id).size
            progress(done, total)
        self._write_metadata()
        for node in self._nodes.values():
            node.finish()
        return _summary(saved.table, self._table, len(self._endings.aborted))

    def _write_frames(
        self, log: Replay, members: tuple[Member, ...], settings: TopicSettings
    ) -> Iterator[int]:
        """Write a user's log, and yield the bytes that are done."""
        size = 0
        runs = log.frames()
        objects = None if self._remote is None else RemoteRestore(self._remote, log)
        for run in self._remote_runs(log, settings):
            assert objects is not None
            objects.add(log.end, b"".join(next(runs)))
            size += run.size
            yield size
        replicas = self._replicas(log, members, settings)
        if settings.holds_events:
            log.state.of(EventStateMachine).attach(replicas[0].backing())
        for frames in runs:
            for replica in replicas:
                replica.append(frames)
            size += sum(map(len, frames))
            yield size
        log.begin_term(Membership.of(members))
        self._endings.end(log)
        if objects is not None:
            objects.finish()
        snapshot = log.snapshot(Membership.of(members))
        for replica in replicas[1:]:
            replica.copy_runs(replicas[0], snapshot)
        for replica in replicas:
            replica.append(log.added)
            replica.finish(snapshot)

    def _write_state(self, log: Replay, members: tuple[Member, ...]) -> None:
        snapshot = log.snapshot(Membership.of(members))
        for replica in self._replicas(log, members, TopicSettings()):
            replica.finish(snapshot)

    def _write_metadata(self) -> None:
        members = tuple(self._table.nodes[node].member for node in replica_nodes(self._table))
        log = self._saved.replay(METADATA_LOG).run()
        log.begin_term(Membership.of(members))
        self._table.index = log.end.index
        self._table.next_producer_id = self._endings.next_producer_id
        log.state.of(MetadataStateMachine).table = self._table
        self._write_state(log, members)

    def _replicas(
        self, log: Replay, members: tuple[Member, ...], settings: TopicSettings
    ) -> list[NewReplica]:
        """Return empty replicas that begin where the log is now."""
        entry = ManifestEntry(log.log_id, *log.name, members)
        return [NewReplica(self._nodes[member], entry, log.end, settings) for member in members]


def _summary(old: MetadataTable, new: MetadataTable, aborted: int) -> RestoreSummary:
    topics = [topic for topic in new.topics.values() if not is_internal_topic(topic.name)]
    counts = {
        topic.name: (
            old.topics[topic.name].replication_factor,
            new.factors.get(topic.name, topic.replication_factor),
        )
        for topic in topics
    }
    resized = {name: (had, has) for name, (had, has) in counts.items() if had != has}
    return RestoreSummary(
        len(topics), sum(len(topic.partitions) for topic in topics), aborted, resized
    )
