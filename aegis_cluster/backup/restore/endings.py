"""Ends what the clients of the old cluster had begun, because none of them goes on in the new one.

The idea: a transaction is committed if its coordinator had decided so, and aborted otherwise. Each
log gets its markers here, and not from the coordinator, whose log was cut at another moment and may
not know that this one takes part. For the same reason a log may know a later epoch than the
coordinator, so every transactional id gets a new producer id.

The rule it protects: nothing in the new cluster waits for a client of the old one.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from aegis_cluster.broker.events.table import EventFold
from aegis_cluster.broker.feeds.table import FeedPoint, FeedTable
from aegis_cluster.broker.groups.commands import DropMember
from aegis_cluster.broker.groups.table import GroupFold
from aegis_cluster.broker.replica.settled import NOTHING_SETTLED
from aegis_cluster.broker.subscriptions.table import SubscriptionFold
from aegis_cluster.broker.transactions.commands import Decide, Finish
from aegis_cluster.broker.transactions.table import TransactionFold
from aegis_cluster.ids import (
    GROUPS_TOPIC,
    SUBSCRIPTIONS_TOPIC,
    TRANSACTIONS_TOPIC,
    ProducerId,
    is_internal_topic,
)
from aegis_cluster.wire.event_frames import encode_committed
from aegis_cluster.wire.feed_writers import Restored
from aegis_cluster.wire.frame import FrameKind
from aegis_cluster.wire.markers import Marker, encode_marker
from aegis_cluster.wire.messages.transactions import Identity, Phase

if TYPE_CHECKING:
    from collections.abc import Iterator

    from aegis_cluster.backup.restore.replay import Replay
    from aegis_cluster.ids import LogId

BY_RESTORE: Final = "it was open when the backup was taken from which the cluster is restored"
IDS_SKIPPED: Final = 2**32
"""The old cluster went on granting producer ids, and Kafka's clients may come with one of those."""


class Endings:
    """Pass it the logs of `__transactions` before all others."""

    def __init__(self, next_producer_id: ProducerId) -> None:
        self.next_producer_id = ProducerId(next_producer_id + IDS_SKIPPED)
        self.aborted: set[ProducerId] = set()
        """The producers whose open transaction had written something."""
        self._commits: defaultdict[LogId, list[Marker]] = defaultdict(list)

    def end(self, log: Replay) -> None:
        """End all that is open in a log whose saved frames are applied."""
        if log.name.topic == TRANSACTIONS_TOPIC:
            self._end_decisions(log)
            return
        for marker in self._commits.pop(log.log_id, ()):
            if log.state.producers.decide_marker(marker) is None:
                _add_marker(log, marker)
        for producer, epoch in sorted(set(_open_transactions(log))):
            known, _ = log.state.producers.epoch_of(producer)
            _add_marker(log, Marker(producer, max(known, epoch) + 1, False, 0))
            self.aborted.add(producer)
        if log.name.topic == GROUPS_TOPIC:
            _drop_members(log)
        elif log.name.topic == SUBSCRIPTIONS_TOPIC:
            _release_messages(log)
        elif not is_internal_topic(log.name.topic):
            _note_in_feed(log)
            _compact_again(log)

    def _end_decisions(self, log: Replay) -> None:
        table = log.state.of(TransactionFold).table
        for name, txn in sorted(table.transactions.items()):
            if txn.phase is Phase.COMMITTING:
                for participant in txn.participants:
                    self._commits[participant.log].append(txn.marker(0))
            if txn.phase is Phase.OPEN:
                abort = Decide(name, *txn.identity, False, BY_RESTORE, *txn.identity)
                table.apply(abort, log.time_ms)
            if txn.phase is not Phase.IDLE:
                table.apply(Finish(name, *txn.identity), log.time_ms)
            table.transactions[name] = replace(
                table.transactions[name], identity=self._new_identity(), tokens=(), serial=None
            )

    def _new_identity(self) -> Identity:
        producer = self.next_producer_id
        self.next_producer_id = ProducerId(producer + 1)
        return Identity(producer, 0)


def _open_transactions(log: Replay) -> Iterator[tuple[ProducerId, int]]:
    """Yield the producers and epochs that have records, offsets or dead letters pending here."""
    for producer, (epoch, _) in log.state.producers.open_transactions.items():
        yield producer, epoch
    if log.name.topic == GROUPS_TOPIC:
        for producer, offsets in log.state.of(GroupFold).table.pending.items():
            yield producer, offsets.epoch
    if log.name.topic == SUBSCRIPTIONS_TOPIC:
        for subscription in log.state.of(SubscriptionFold).table.subscriptions.values():
            for producer, letters in subscription.transactions.items():
                yield producer, letters.epoch


def _add_marker(log: Replay, marker: Marker) -> None:
    annotation = b""
    if marker.committed and not is_internal_topic(log.name.topic):
        prepared = log.state.of(EventFold).prepared_by(ProducerId(marker.producer_id))
        annotation = b"" if prepared is None else encode_committed(prepared.index)
    log.add_batch(encode_marker(marker, log.time_ms), annotation)


def _drop_members(log: Replay) -> None:
    """Otherwise the first new member of a group would wait for their sessions to end."""
    for group in log.state.of(GroupFold).table.groups.values():
        for name in list(group.members):
            group.apply(DropMember(group.name, name))
        if group.hosted.members:
            group.hosted = group.hosted.after(group.hosted.host, group.hosted.expiry())


def _release_messages(log: Replay) -> None:
    """Make the messages that consumers held due at once, without counting that as a try."""
    for subscription in log.state.of(SubscriptionFold).table.subscriptions.values():
        for progress in subscription.progress.values():
            for offset, delivery in progress.open.items():
                if not delivery.at_ms:
                    not_counted = min(delivery.not_counted + 1, delivery.count)
                    progress.open[offset] = delivery._replace(at_ms=1, not_counted=not_counted)


def _note_in_feed(log: Replay) -> None:
    """Tell connectors and mirrors that their databases may be further than this partition."""
    point = log.state.of(FeedTable).committed
    if point != FeedPoint():
        writer = Restored(point.position, log.end.offset).with_writer("")
        log.add(FrameKind.POSITION, point._replace(writer=writer).encode())


def _compact_again(log: Replay) -> None:
    """A backup may have records that the old replicas had removed. Their tombstones stay until the
    new replicas have removed them, too."""
    settled = log.state.settled.committed
    if settled != NOTHING_SETTLED:
        log.add(FrameKind.POSITION, NOTHING_SETTLED._replace(held=settled.held).encode())
