"""Relays batches from the outboxes of queue coordinators to the topic of delayed messages.

The batches go from `__subscriptions` to `__later+`. They have tasks with a caller-chosen id, and
messages with long retry delays that were spilled out of a coordinator's memory.
`broker.subscriptions.spilling` describes their whole way.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec import UNSET

from aegis_cluster.errors import AegisError, Refused
from aegis_cluster.ids import DELAYED_TOPIC
from aegis_cluster.wire.messages.delayed import ForwardBatch
from aegis_cluster.wire.messages.records import EnsureInternalTopic
from aegis_cluster.wire.partitioner import partition_for

if TYPE_CHECKING:
    from aegis_cluster.broker.delayed.arrivals import BatchForwarder
    from aegis_cluster.broker.environment import Environment
    from aegis_cluster.broker.subscriptions.coordinator import SubscriptionCoordinator
    from aegis_cluster.broker.subscriptions.requests import SubscriptionRequests
    from aegis_cluster.ids import LogId
    from aegis_cluster.wire.messages.delayed import BatchForwarded

EVERY_MS: Final = 100
CREATE_MS: Final = 1_000


class OutboxSender:
    """Empties the outboxes of the coordinators of one shard."""

    def __init__(
        self, env: Environment, subscriptions: SubscriptionRequests, batch_forwarder: BatchForwarder
    ) -> None:
        self._env = env
        self._subscriptions = subscriptions
        self._batch_forwarder = batch_forwarder
        self._under_way: set[LogId] = set()
        self._create_ms = 0
        env.registry.register(jobs=[(EVERY_MS, self._send_pending)])

    def _send_pending(self) -> None:
        later = self._env.metadata.topics.get(DELAYED_TOPIC)
        for coordinator in list(self._subscriptions):
            if not coordinator.is_current:
                continue
            if later is not None:
                self.send(coordinator)
                with suppress(Refused):  # the next check tries again
                    coordinator.long_delays.spill()
            elif coordinator.long_delays.overloaded():
                self._create()

    def _create(self) -> None:
        env = self._env
        if env.now_ms >= self._create_ms:
            self._create_ms = env.now_ms + CREATE_MS
            env.call_controller(
                EnsureInternalTopic(DELAYED_TOPIC), lambda _: None, wait_ms=CREATE_MS
            )

    def send(self, coordinator: SubscriptionCoordinator) -> None:
        """Send the oldest batch, and only then the next: their numbers have to arrive in order."""
        source = coordinator.partition
        outbox = coordinator.state_machine.table.outbox
        later = self._env.metadata.topics.get(DELAYED_TOPIC)
        if not outbox or later is None or source.log_id in self._under_way:
            return
        term, index, batch, target = outbox[0]

        def done(reply: AegisError | BatchForwarded) -> None:
            self._under_way.discard(source.log_id)
            if not isinstance(reply, AegisError) and coordinator.is_current:
                with suppress(Refused):  # it is sent again, and recognised
                    coordinator.long_delays.posted(index, lambda: self.send(coordinator))

        self._under_way.add(source.log_id)
        count = len(later.partitions)
        number = partition_for(target[0].encode(), count) if target else source.name.partition
        log = later.partitions[number % count].log_id
        # The receiver of a `ForwardBatch` request deduplicates by source, term and index.
        self._batch_forwarder.send(
            ForwardBatch(log, source.log_id, term, index, target or UNSET), batch, done
        )
