"""Schedules the steps of the tiered partitions that one shard leads."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.basics.quantities import size_text
from aegis_cluster.broker.replica.check_rotation import StaggeredCheck
from aegis_cluster.broker.replica.expiry import backlog_bytes, wanted_local_start
from aegis_cluster.broker.tiering.planning import uploaded_to, uploads
from aegis_cluster.broker.tiering.store import problem
from aegis_cluster.broker.tiering.writer import RemoteWriter
from aegis_cluster.errors import Corruption
from aegis_cluster.limits import MIB

if TYPE_CHECKING:
    import random

    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.replica.partition import Partition
    from aegis_cluster.broker.tiering.store import RemoteStore
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.descriptions import TopicSettings

EVERY_MS = 500
REMOTE_STEPS_MAX: Final = 3
"""Each holds up to an object in memory, and its copy from the store."""
PAUSE_MS = 2_000
"""After a failed upload, the shard starts no other for this time."""
OVERDUE_MS: Final = 60_000


class RemoteWriters:
    """Gives each writer its turn."""

    def __init__(self, env: Environment, store: RemoteStore, rng: random.Random) -> None:
        self._env = env
        self._store = store
        self._rng = rng
        self._rotation = StaggeredCheck(env.partitions)
        self._writers: dict[LogId, RemoteWriter] = {}
        self._ready: dict[RemoteWriter, None] = {}
        """The writers to ask for their next step, in order."""
        self._busy: dict[RemoteWriter, bool] = {}
        """The writers within a step, and whether that makes requests."""
        self._paused_until_ms = 0
        self._overdue: dict[RemoteWriter, tuple[int, int]] = {}
        """An offset that the local retention has passed before its upload, and when it did."""
        env.registry.register(jobs=[(EVERY_MS, self._check)], tick=self._run, report=self._report)

    def _check(self) -> None:
        self._writers = {log_id: writer for log_id, writer in self._writers.items() if writer.leads}
        self._overdue = {writer: it for writer, it in self._overdue.items() if writer.leads}
        for partition in self._rotation.due():
            if partition.is_ready_leader and self._settings_of(partition) is not None:
                self._ready[self._writer_of(partition)] = None

    def has_objects_before(self, partition: Partition, offset: int) -> bool:
        """Whether remote storage may have records before an offset, of a partition led here."""
        remote = partition.state.remote
        if not remote.writers:
            return False
        writer = self._writers.get(partition.log_id)
        if writer is None or not writer.leads or writer in self._busy or writer.may_have_unlisted:
            return True
        return any(stored.begin.offset < offset for stored in remote.objects)

    def _settings_of(self, partition: Partition) -> TopicSettings | None:
        topic = self._env.topic_of(partition.log_id)
        return topic.settings if topic is not None and topic.settings.was_tiered else None

    def _writer_of(self, partition: Partition) -> RemoteWriter:
        if partition.log_id not in self._writers:
            number = self._rng.getrandbits(62) + 1
            writer = RemoteWriter(self._env, self._store, partition, number, self._done)
            self._writers[partition.log_id] = writer
        return self._writers[partition.log_id]

    def _done(self, writer: RemoteWriter, has_succeeded: bool) -> None:
        """The next step waits for a tick, because a replica may be applying frames now."""
        was_remote = self._busy.pop(writer)
        if has_succeeded:
            self._ready.pop(writer, None)
            self._ready[writer] = None
        elif was_remote and writer.leads:
            self._paused_until_ms = self._env.now_ms + PAUSE_MS

    def _run(self) -> None:
        for writer in list(self._ready):
            settings = self._settings_of(writer.partition)
            if settings is None or not writer.leads:
                del self._ready[writer]
                continue
            try:
                self._note_overdue(writer, settings)
                if writer in self._busy or self._start_step(writer, settings):
                    del self._ready[writer]
            except Corruption as error:
                writer.partition.integrity.record_corruption(error)

    def _start_step(self, writer: RemoteWriter, settings: TopicSettings) -> bool:
        """Start the writer's next step, if it has one. Returns False if it has to wait its turn."""
        step = writer.next_local_step(settings)
        is_remote = step is None
        if is_remote:
            if sum(self._busy.values()) >= REMOTE_STEPS_MAX:
                return False
            may_write = self._env.now_ms >= self._paused_until_ms
            step = writer.next_remote_step(settings, may_write=may_write)
        if step is not None:
            self._busy[writer] = is_remote
            step()
        return True

    def _note_overdue(self, writer: RemoteWriter, settings: TopicSettings) -> None:
        partition = writer.partition
        uploaded = max(uploaded_to(partition).offset, partition.log_start_offset)
        if writer in self._overdue and self._overdue[writer][0] > uploaded and uploads(settings):
            return
        self._overdue.pop(writer, None)
        if uploads(settings) and (wanted := wanted_local_start(partition, settings)) > uploaded:
            self._overdue[writer] = wanted, self._env.now_ms

    def _report(self) -> list[dict[str, Any]]:
        since_ms = self._env.now_ms - OVERDUE_MS
        late = [w for w, (_, at_ms) in self._overdue.items() if at_ms <= since_ms and w.leads]
        if not late:
            return []
        size = sum(backlog_bytes(writer.partition) for writer in late)
        why = (
            f"Uploads to {self._store} are more than a minute behind the local retention, so the"
            f" disks fill: {size_text(-(-size // MIB) * MIB)} wait in partitions that are led here."
            " Check the store's speed, and open transactions with `aegis txn list`."
        )
        return [problem(why)]
